//! A state with simulated devices, which report what real ones would.

use std::{collections::BTreeMap, sync::Arc};

use pflex_proto::{
    ids::{ByteCount, ChunkIndex, DeviceId, PgId, VolumeId, VtreeId},
    pb::{DeviceCensus, VolumeCensus},
    sizes_and_chunk_to_pg::{BLOCK_SIZE, pg_of},
};

use crate::{
    command::{Body, proto},
    state::{
        DeviceReports, DeviceSpace, PoolSpace,
        model::{Device, Pool},
        tests::{
            snapshot::lifecycle::volume,
            testing::world::{GIB, World, create_pool, opened, register_sds},
        },
    },
};

pub(super) const MIB: u64 = 1 << 20;
pub(super) const POOLS: [&str; 2] = ["p", "q"];
const BLOCK: u64 = BLOCK_SIZE as u64;

/// Bugs injected into the devices' space reports, to show that the checks find them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Bug {
    /// Injected bug: each device reports the average space of its server's devices.
    MixesPools,
    /// Injected bug: devices report the space of stale replicas as that of in-sync ones.
    HidesStaleReplicas,
    /// Injected bug: volumes report their written blocks as their allocated space.
    CountsWrittenBlocks,
    /// Injected bug: devices report their spare space as free.
    ForgetsSpare,
}

/// The data of one volume or snapshot in one placement group.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Share {
    pub(super) allocated: u64,
    pub(super) written: u64,
}

pub(super) struct Cluster {
    pub(super) world: World,
    pub(super) data: BTreeMap<(PgId, VolumeId), Share>,
    /// Bytes on each device, also of replicas that it no longer needs.
    stored: BTreeMap<DeviceId, BTreeMap<PgId, u64>>,
    pub(super) injected: Option<Bug>,
}

impl Cluster {
    /// Servers `s1`.., each with a fault set (or none) and the MiB of its devices in the pools `p` and `q`. Each pool
    /// has two copies and a volume of its own name.
    pub(super) fn new(pg_count: u32, servers: &[(&str, [u64; 2])]) -> Self {
        let mut world = World::new();
        world.ok(Body::CreateDomain(proto::CreateDomain { name: "d".into(), if_not_exists: false }));
        POOLS.iter().for_each(|pool| drop(world.ok(create_pool(pool, 2, pg_count))));
        for (n, (fault_set, sizes)) in (1..).zip(servers) {
            let name = format!("s{n}");
            let fault_set = (*fault_set).to_owned();
            world.ok(Body::CreateSds(proto::CreateSds { name, fault_set, ..Default::default() }));
            let device = |at: u8| proto::OpenedDevice {
                capacity_bytes: sizes[usize::from(at)] * MIB,
                pool: POOLS[usize::from(at)].into(),
                ..opened(2 * n + at, 1)
            };
            let Body::RegisterComponent(register) = register_sds(n, n, 1) else { unreachable!() };
            world.ok(Body::RegisterComponent(proto::RegisterComponent {
                devices: vec![device(0), device(1)],
                ..register
            }));
        }
        for pool in POOLS {
            let name = pool.to_owned();
            let pool = pool.to_owned();
            world.ok(Body::CreateVolume(proto::CreateVolume { name, pool, size_bytes: GIB / 4, ..Default::default() }));
        }
        Self { world, data: BTreeMap::new(), stored: BTreeMap::new(), injected: None }
    }

    pub(super) fn pool(&self, name: &str) -> &Pool {
        self.world.state.pool_by_name(name).unwrap()
    }

    /// Adds whole chunks to a volume or snapshot, in the placement groups that the hash gives them.
    pub(super) fn write(&mut self, name: &str, chunks: std::ops::Range<u64>) {
        let volume = volume(&self.world, name);
        let pg_count = self.world.state.pool(volume.pool).unwrap().pg_count;
        for chunk in chunks {
            let pg = PgId { pool: volume.pool, index: pg_of(volume.vtree, ChunkIndex(chunk), pg_count) };
            let share = self.data.entry((pg, volume.id)).or_default();
            share.allocated += MIB;
            share.written += MIB;
        }
    }

    /// Bytes of one copy of a pool's data.
    pub(super) fn bytes_in(&self, pool: &str) -> u64 {
        let pool = self.pool(pool).id;
        self.data.iter().filter(|((pg, _), _)| pg.pool == pool).map(|(_, share)| share.allocated).sum()
    }

    fn shares(&self, pg: PgId) -> impl Iterator<Item = (VolumeId, Share)> {
        self.data.range((pg, VolumeId(0))..=(pg, VolumeId(u64::MAX))).map(|((_, id), share)| (*id, *share))
    }

    fn bytes_of(&self, pg: PgId) -> u64 {
        self.shares(pg).map(|(_, share)| share.allocated).sum()
    }

    pub(super) fn delete_stale_replicas(&mut self) {
        let state = &self.world.state;
        for (device, replicas) in &mut self.stored {
            replicas.retain(|pg, _| state.pg(*pg).unwrap().replicas.contains(device));
        }
    }

    /// Returns the devices' space reports. In-sync replicas store all of a PG's data, and resyncing ones half of it.
    pub(super) fn reports(&mut self) -> DeviceReports {
        for pg in self.world.state.all_pgs() {
            let bytes = self.bytes_of(pg.id);
            for device in pg.replicas.iter().filter(|id| self.world.state.device(**id).unwrap().alive) {
                let part = if pg.config.member(*device).is_some() { bytes } else { bytes / MIB / 2 * MIB };
                self.stored.entry(*device).or_default().insert(pg.id, part);
            }
        }
        let devices = || self.world.state.all_devices().filter(|device| device.alive);
        DeviceReports {
            spaces: devices().map(|device| (device.id, self.device_space(device))).collect(),
            counts: devices().map(|device| (device.id, Arc::new(self.count(device)))).collect(),
            ..DeviceReports::default()
        }
    }

    pub(super) fn space(&mut self, pool: &str) -> PoolSpace {
        let device_reports = self.reports();
        self.world.state.capacity().pool_space(self.pool(pool), &device_reports)
    }

    fn stored_on(&self, device: &Device) -> impl Iterator<Item = (&PgId, &u64)> {
        self.stored.get(&device.id).into_iter().flatten()
    }

    fn device_space(&self, device: &Device) -> DeviceSpace {
        let used = |device| self.stored_on(device).map(|(_, bytes)| bytes).sum::<u64>();
        let used = match self.injected {
            Some(Bug::MixesPools) => self.world.state.devices_of(device.sds).map(used).sum::<u64>() / 2,
            _ => used(device),
        };
        let of = if self.injected == Some(Bug::ForgetsSpare) { device.capacity.get() } else { for_clients(device) };
        DeviceSpace { free: ByteCount(of.saturating_sub(used)), usable: ByteCount(of), used: ByteCount(used) }
    }

    fn count(&self, device: &Device) -> DeviceCensus {
        let state = &self.world.state;
        let pool_pg_count = state.pool(device.pool.unwrap()).unwrap().pg_count;
        let mut count = DeviceCensus { revision: state.revision().get(), pool_pg_count, ..DeviceCensus::default() };
        for (id, bytes) in self.stored_on(device) {
            let config = &state.pg(*id).unwrap().config;
            if config.member(device.id).is_some() {
                count.replica_blocks.insert(id.index.get(), bytes / BLOCK);
            } else if self.injected != Some(Bug::HidesStaleReplicas) {
                count.other_blocks += bytes / BLOCK;
            }
            if config.primary == Some(device.id) {
                count.pgs += 1;
                for (volume, share) in self.shares(*id) {
                    *count.volumes.entry(volume.get()).or_default() += share.written / BLOCK;
                    let space = count.allocations.entry(volume.get()).or_default();
                    let blocks = space.allocated_blocks + share.allocated / BLOCK;
                    *space = VolumeCensus {
                        allocated_blocks: blocks,
                        reclaimable_blocks: blocks,
                        standalone_blocks: blocks,
                    };
                }
            }
        }
        if self.injected == Some(Bug::CountsWrittenBlocks) {
            count.allocations.clear();
        }
        count
    }

    /// Bytes of a new volume that a pool stores before it refuses a chunk, once its backfills are finished.
    pub(super) fn writes_until_full(&self, pool: &str, tree: VtreeId) -> u64 {
        let state = &self.world.state;
        let pool = self.pool(pool);
        let mut free = vec![0; state.all_devices().len() + 1];
        state.all_devices().for_each(|device| free[device.id.get() as usize] = for_clients(device));
        let mut targets: Vec<Vec<usize>> = Vec::new();
        for pg in state.pgs_of(pool.id) {
            let alive = pg.replicas.iter().filter(|id| state.device(**id).unwrap().alive);
            let devices: Vec<usize> = alive.map(|id| id.get() as usize).collect();
            devices.iter().for_each(|device| free[*device] -= self.bytes_of(pg.id));
            targets.push(devices);
        }
        let mut chunks = 0;
        loop {
            for device in &targets[pg_of(tree, ChunkIndex(chunks), pool.pg_count).get() as usize] {
                let Some(rest) = free[*device].checked_sub(MIB) else { return chunks * MIB };
                free[*device] = rest;
            }
            chunks += 1;
        }
    }
}

/// Bytes of a device that clients may use: all but a tenth, which is spare.
fn for_clients(device: &Device) -> u64 {
    device.capacity.get() - device.capacity.get() / MIB / 10 * MIB
}
