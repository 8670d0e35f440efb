//! A disk reverts to an earlier state (safety rule S26), as when a host is restored from a snapshot, a disk image is
//! put back, or the journal is an old one.
//!
//! Disks revert one at a time, with no requests in flight. Replication cannot detect a revert if all replicas of a PG
//! revert together, or if all up-to-date ones stay down. Nor can it if the image was taken during a resync, because the
//! sequences of rolled-back writes then stand for other writes. The MDM, which knows each device's journal position,
//! detects all of these.

use std::collections::BTreeMap;

use pflex_proto::ids::{DeviceId, PgId};

use crate::{
    RoleName,
    testing::sim::{
        faults,
        invariants::Oracle,
        settle,
        store::Image,
        world::{MS, SimEvent, World},
    },
};

/// How many times one simulation run reverts a device's disk to an older image.
const ROLLBACKS: u32 = 4;
/// Simulated time long enough for every injected fault and client request to end.
const QUIET: u64 = 5_000 * MS;

/// Runs one seed. Returns the number of reverted replicas that lost writes, and of replicas removed for that.
pub(crate) fn run_with_disk_rollback(seed: u64) -> Result<(u64, u64), String> {
    let mut world = World::new(seed, seed.is_multiple_of(3));
    let devices: Vec<DeviceId> = world.nodes.keys().copied().collect();
    let mut older = 0;
    for _ in 0..ROLLBACKS {
        let device = *world.rng.pick(&devices);
        run_fault_phase(&mut world)?;
        let until = world.now + crate::testing::sim::RECOVERY;
        world.run(until, |world| world.is_fully_in_sync(device))?;
        let disk = world.disk(device);
        run_fault_phase(&mut world)?;
        faults::heal(&mut world);
        settle(&mut world, "after the fault phase")?;
        if world.mdm.writeback {
            world.flush_everything();
            settle(&mut world, "after the flush")?;
        }
        // Half of the time, revert the disk right after the last reply, before the commit point is persisted.
        let quiet = world.now + if world.rng.percent(50) { QUIET } else { 0 };
        world.run(quiet, |_| false)?;
        // Power fails on this host or on all; in the latter case all restart before the MDM declares any lost.
        if world.rng.percent(50) {
            let down = world.rng.between(50, 8000);
            world.crash(device, down * MS);
        } else {
            for device in &devices {
                let down = world.rng.between(50, 700);
                world.crash(*device, down * MS);
            }
        }
        older += world.restore_disk(device, disk);
        // Read right after the disk was reverted: clients must never see its old data.
        world.read_everything();
        let until = world.now + crate::testing::sim::RECOVERY;
        world.run(until, |world| world.nodes.values().all(|node| node.up && world.mdm.is_registered(node.member())))?;
        settle(&mut world, "after a disk rollback")?;
        world.read_everything();
        settle(&mut world, "after reading everything")?;
        world.check_history()?;
        let late = world.now + QUIET;
        world.run(late, |_| false)?;
        for pg in world.mdm.pgs() {
            Oracle::check_identical(&world.nodes, pg, world.mdm.replicas(pg), None)?;
        }
        world.begin_fault_phase();
    }
    Ok((older, world.mdm.excluded))
}

fn run_fault_phase(world: &mut World) -> Result<(), String> {
    let end = world.now + world.rng.between(500, 6000) * MS;
    world.run(end, |_| false).map(drop)
}

impl World {
    /// Returns whether every replica on the device is in sync in the current epoch and knows it.
    fn is_fully_in_sync(&self, device: DeviceId) -> bool {
        let in_sync = |role| matches!(role, RoleName::Serving | RoleName::Secondary { opened: true });
        let mut cores = self.nodes[&device].pgs.iter();
        self.nodes[&device].up
            && cores.all(|(pg, core)| in_sync(core.status().role) && core.epoch() == Some(self.mdm.config(*pg).epoch))
    }

    /// Returns an image of a simulated device's disk, to which the test can later revert it.
    fn disk(&self, device: DeviceId) -> BTreeMap<PgId, Image> {
        let mut disk: BTreeMap<PgId, Image> =
            self.nodes[&device].stores.iter().map(|(pg, store)| (*pg, store.durable.clone())).collect();
        disk.values_mut().for_each(|image| image.bad.clear());
        disk
    }

    /// Restores a disk image to a powered-off device. Returns the number of replicas that lost writes.
    fn restore_disk(&mut self, device: DeviceId, mut disk: BTreeMap<PgId, Image>) -> u64 {
        let mut older = 0;
        let node = self.nodes.get_mut(&device).expect("known node");
        for (pg, store) in &mut node.stores {
            let image = disk.remove(pg).unwrap_or_default();
            older += u64::from(image.chunks != store.durable.chunks);
            store.restore(image);
            node.rolled_back_in.insert(*pg, self.mdm.config(*pg).epoch);
        }
        older
    }

    /// Restarts the simulation's client load and fault injection.
    fn begin_fault_phase(&mut self) {
        self.faulty = true;
        for client in 0..self.clients.len() {
            for _ in 0..5 {
                self.after(MS, SimEvent::Call(client));
            }
        }
        self.next_fault_after(500 * MS);
    }
}
