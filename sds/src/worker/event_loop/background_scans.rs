//! Drives the scans that work through the store in short steps: purging, merging, compaction and usage accounting.
//! Each gets a budget at every tick, and continues in later loop iterations as its rows arrive.

use super::Worker;

impl Worker {
    /// Gives each scan its budget for a tick, and takes the first steps.
    pub(crate) fn tick_scans(&mut self) {
        let is_paused = self.env.pacer.is_paused();
        self.purge_budget.renew(&self.store, is_paused);
        self.merger.tick(&self.store, is_paused);
        self.usage.tick(&self.env, self.store.narrow(), self.heads.map(), &mut self.merger);
        self.advance_scans();
    }

    /// Takes a step of each scan that can continue. Runs in every loop iteration.
    pub(crate) fn advance_scans(&mut self) {
        if self.purge_budget.begin_step(&self.store) {
            let has_more = self.collect_garbage();
            self.purge_budget.end_step(&self.store, has_more);
        }
        self.merger.advance(self.store.narrow(), &self.pgs, &self.resync, &self.split);
        self.usage.advance(&self.env, self.store.narrow(), &mut self.merger);
    }

    /// Returns whether background work can continue without an event, so that the loop should not sleep.
    pub(crate) fn has_background_work(&self) -> bool {
        self.moves.has_work()
            || self.barriers.has_work()
            || self.purge_budget.has_work()
            || self.merger.has_work(&self.store)
            || self.usage.has_work()
            || self.has_erasure_work()
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::ids::{VolumeId, VtreeId};

    use crate::{
        store::ChunkFilter,
        worker::{pacing::pacer::Pacer, testing::paged_device::PagedDevice},
    };

    /// Adds a volume whose chunks each have a block in a snapshot and in the head layer. Returns it and that snapshot.
    fn add_layered(device: &mut PagedDevice, chunks: u64) -> (VolumeId, VolumeId) {
        let volume = device.create();
        device.snapshot(volume);
        device.fill(volume, 0..chunks, 0);
        let snapshot = device.snapshot(volume);
        device.fill(volume, 0..chunks, 0);
        device.evict_all();
        (volume, snapshot)
    }

    fn blocks(device: &PagedDevice, volume: VolumeId) -> u64 {
        let all = device.worker.store.summaries(.., ChunkFilter::All);
        all.filter(|chunk| chunk.id.vtree == VtreeId(volume.0)).map(|chunk| chunk.blocks()).sum()
    }

    #[test]
    fn purging_keeps_its_pace_while_it_waits_for_rows() {
        let mut device = PagedDevice::new(64);
        let (volume, _) = add_layered(&mut device, 700);
        device.volumes.clear();
        device.publish();
        device.meta.set_manual_reads(true);
        let blocking_loads = device.worker.store.stats().blocking_loads;
        device.worker.deleted_volumes.schedule_purge(VtreeId(volume.0));
        device.tick(1);
        assert_eq!(device.worker.store.stats().chunks, 700 - 512, "an idle device");
        device.worker.env.pacer = Pacer::saturated();
        device.tick(1);
        assert_eq!(device.worker.store.stats().chunks, 700 - 512 - 64, "while background work pauses");
        assert_eq!(device.worker.store.stats().blocking_loads, blocking_loads);
    }

    #[test]
    fn trees_take_turns_in_merging_and_do_not_block() {
        let mut device = PagedDevice::new(64);
        let large = add_layered(&mut device, 700);
        let small = add_layered(&mut device, 10);
        device.volumes.retain(|id, _| ![large.1, small.1].contains(id));
        device.publish();
        device.allow_merging();
        device.meta.set_manual_reads(true);
        let blocking_loads = device.worker.store.stats().blocking_loads;
        device.tick(1);
        assert_eq!(blocks(&device, small.0), 10);
        assert!((701..=1400 - 448).contains(&blocks(&device, large.0)), "{}", blocks(&device, large.0));
        device.tick(1);
        assert_eq!(blocks(&device, large.0), 700);
        assert_eq!(device.worker.store.stats().blocking_loads, blocking_loads);
    }
}
