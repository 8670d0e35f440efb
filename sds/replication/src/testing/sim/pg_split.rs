//! PG split (safety rule S25). The MDM splits all PGs once, under load. Each device follows (as in `worker::pg_split`)
//! when it receives the first configuration from a map with more PGs.
//!
//! The odd-numbered chunks of a PG move to the new PG.

use pflex_proto::ids::{ChunkId, DeviceId, PgId, PgIndex};

use super::{
    node::Node,
    replica_moves::GcStage,
    store::{Image, PgStore},
    workload::CHUNKS_PER_PG,
    world::{MS, World},
};
use crate::EffectTicket;

/// The simulated pool's initial number of PGs, and whether they have split.
#[derive(Clone, Copy, Debug)]
pub(super) struct PgLayout {
    pub(super) initial: u32,
    pub(super) is_split: bool,
}

impl PgLayout {
    pub(super) fn pg_of(&self, chunk: ChunkId) -> PgId {
        let whole = chunk.index.0 / (CHUNKS_PER_PG + 1);
        let number = chunk.index.0 % (CHUNKS_PER_PG + 1);
        let pg = PgId { pool: pflex_proto::ids::PoolId(1), index: PgIndex(whole as u32) };
        if self.is_split && number % 2 == 1 { self.child(pg) } else { pg }
    }

    pub(super) fn child(&self, pg: PgId) -> PgId {
        PgId { index: PgIndex(pg.index.0 + self.initial), ..pg }
    }

    /// Returns the PG that `pg` was part of before the split.
    pub(super) fn parent(&self, pg: PgId) -> PgId {
        PgId { index: PgIndex(pg.index.0 % self.initial), ..pg }
    }

    pub(super) fn is_child(&self, pg: PgId) -> bool {
        pg.index.0 >= self.initial
    }
}

impl World {
    pub(super) fn split_pgs(&mut self) {
        self.mdm.split_pgs(self.layout.initial);
        self.layout.is_split = true;
        // Force a race too narrow for random faults: the new PG gets another primary immediately, and the old primary
        // learns of neither change. It keeps serving reads while its leases last (safety rule S6).
        for pg in self.mdm.pgs().into_iter().filter(|pg| self.layout.is_child(*pg)).collect::<Vec<_>>() {
            let config = self.mdm.config(pg).clone();
            let Some(primary) = config.primary.filter(|_| self.faulty && self.rng.percent(30)) else { continue };
            let other = config.in_sync.iter().map(|member| member.device).find(|device| *device != primary);
            let Some(other) = other else { continue };
            self.mdm.move_primary(pg, other);
            let until = self.now + self.rng.between(1_000, 6_000) * MS;
            self.nodes.get_mut(&primary).expect("known node").mdm_blocked_until = until;
            self.network.block((primary.min(other), primary.max(other)), until);
        }
    }

    /// Returns the PG in which a device has a chunk, which depends on whether it has split.
    pub(super) fn pg_on(&self, device: DeviceId, chunk: ChunkId) -> PgId {
        PgLayout { is_split: self.nodes[&device].is_split, ..self.layout }.pg_of(chunk)
    }

    /// Splits the PGs of one simulated device.
    pub(super) fn split_on(&mut self, device: DeviceId) -> Result<(), String> {
        let layout = PgLayout { is_split: true, ..self.layout };
        for pg in self.nodes[&device].pgs.keys().copied().collect::<Vec<_>>() {
            let node = self.nodes.get_mut(&device).expect("known node");
            let clock = node.clock(self.now);
            let mut effects = Vec::new();
            let core = node.pgs.get_mut(&pg).expect("just seen");
            core.pause(clock, &node.leases, &mut effects);
            for effect in effects {
                self.execute(device, pg, effect)?;
            }
        }
        self.nodes.get_mut(&device).expect("known node").split(layout);
        Ok(())
    }
}

impl Node {
    fn split(&mut self, layout: PgLayout) {
        self.is_split = true;
        let wholes: Vec<PgId> = self.stores.keys().copied().filter(|pg| !layout.is_child(*pg)).collect();
        for pg in wholes {
            let child = layout.child(pg);
            let is_moved = |chunk| layout.pg_of(chunk) == child;
            let store = self.stores.get_mut(&pg).expect("just seen").split(is_moved);
            self.stores.insert(child, store);
            let earlier = self.pgs.remove(&child);
            if let Some(core) = self.pgs.get_mut(&pg) {
                let mut core = core.split_off(child, is_moved);
                core.sabotage_child();
                if let Some(earlier) = earlier {
                    core.adopt_early_message(earlier);
                }
                self.pgs.insert(child, core);
            }
            if let Some(GcStage::DeletingChunks | GcStage::DeletingConfig { .. }) = self.stale_replicas.get(&pg) {
                self.stores.get_mut(&child).expect("just made").row = false;
                self.stale_replicas.insert(child, GcStage::DeletingChunks);
            }
            if let Some(epoch) = self.dropped_in.get(&pg) {
                self.dropped_in.insert(child, *epoch);
            }
        }
    }

    /// Returns the store that holds `pg`: the parent PG's until this device has split.
    pub(super) fn store_of(&self, pg: PgId, layout: PgLayout) -> Option<&PgStore> {
        self.stores.get(&if self.is_split { pg } else { layout.parent(pg) })
    }

    /// Returns the simulated device's per-PG store that holds `chunk`, before or after the PG split.
    pub(super) fn store_with(&self, chunk: ChunkId, layout: PgLayout) -> Option<&PgStore> {
        self.stores.get(&PgLayout { is_split: self.is_split, ..layout }.pg_of(chunk))
    }
}

impl PgStore {
    /// Makes all pending changes durable, then splits off the chunks for which `is_moved` is true.
    fn split(&mut self, is_moved: impl Fn(ChunkId) -> bool) -> Self {
        self.flush_all();
        self.reserved.clear();
        self.reserved_slots = 0;
        let mut child = Self::default();
        child.applied = self.applied.split(&is_moved);
        child.durable = self.durable.split(&is_moved);
        child.failed = self.failed.map(|_| EffectTicket(0));
        child.row = self.row;
        child.dropped = self.dropped;
        child
    }
}

impl Image {
    fn split(&mut self, is_moved: impl Fn(ChunkId) -> bool) -> Self {
        self.floor = self.recovered().highest;
        let mut child = self.clone();
        child.chunks.retain(|chunk, _| is_moved(*chunk));
        child.bad.retain(|(chunk, _)| is_moved(*chunk));
        child.operations.retain_inherited(self.watermark, &is_moved);
        self.chunks.retain(|chunk, _| !is_moved(*chunk));
        self.bad.retain(|(chunk, _)| !is_moved(*chunk));
        self.operations.retain_inherited(self.watermark, |chunk| !is_moved(chunk));
        child
    }
}
