//! PG split (S25). The MDM splits all PGs once, under load. Each device follows (as in `worker::sorting`) when it
//! receives the first configuration from a map with more PGs.
//!
//! The odd-numbered chunks of a PG move to the new PG.

use pflex_proto::ids::{ChunkId, DeviceId, PgId, PgIndex};

use super::load::CHUNKS_PER_PG;
use super::moves::Stage;
use super::node::Node;
use super::store::{Image, PgStore};
use super::world::{MS, World};
use crate::replication::EffectTicket;

/// The initial number of PGs, and whether they have split.
#[derive(Clone, Copy, Debug)]
pub(super) struct Groups {
    pub(super) first: u32,
    pub(super) doubled: bool,
}

impl Groups {
    /// Returns the PG of a chunk.
    pub(super) fn of(&self, chunk: ChunkId) -> PgId {
        let (whole, number) = (chunk.index.0 / (CHUNKS_PER_PG + 1), chunk.index.0 % (CHUNKS_PER_PG + 1));
        let pg = PgId { pool: pflex_proto::ids::PoolId(1), index: PgIndex(whole as u32) };
        if self.doubled && number % 2 == 1 { self.half(pg) } else { pg }
    }

    pub(super) fn half(&self, pg: PgId) -> PgId {
        PgId { index: PgIndex(pg.index.0 + self.first), ..pg }
    }

    /// Returns the PG that `pg` was part of before the split.
    pub(super) fn whole(&self, pg: PgId) -> PgId {
        PgId { index: PgIndex(pg.index.0 % self.first), ..pg }
    }

    pub(super) fn is_half(&self, pg: PgId) -> bool {
        pg.index.0 >= self.first
    }
}

impl World {
    pub(super) fn double(&mut self) {
        self.mdm.double(self.groups.first);
        self.groups.doubled = true;
        // Force a race too narrow for random faults: the new PG gets another primary immediately, and the old primary
        // learns of neither change. It keeps serving reads while its leases last (S6).
        for pg in self.mdm.pgs().into_iter().filter(|pg| self.groups.is_half(*pg)).collect::<Vec<_>>() {
            let config = self.mdm.config(pg).clone();
            let Some(primary) = config.primary.filter(|_| self.stormy && self.rng.percent(30)) else { continue };
            let other = config.in_sync.iter().map(|member| member.device).find(|device| *device != primary);
            let Some(other) = other else { continue };
            self.mdm.move_lead(pg, other);
            let until = self.now + self.rng.between(1_000, 6_000) * MS;
            self.nodes.get_mut(&primary).expect("known node").mdm_cut_until = until;
            self.network.block((primary.min(other), primary.max(other)), until);
        }
    }

    /// Performs the split on one device.
    pub(super) fn sort(&mut self, device: DeviceId) -> Result<(), String> {
        let groups = Groups { doubled: true, ..self.groups };
        for pg in self.nodes[&device].pgs.keys().copied().collect::<Vec<_>>() {
            let node = self.nodes.get_mut(&device).expect("known node");
            let (clock, mut effects) = (node.clock(self.now), Vec::new());
            let core = node.pgs.get_mut(&pg).expect("just seen");
            core.pause(clock, &node.leases, &mut effects);
            for effect in effects {
                self.carry_out(device, pg, effect)?;
            }
        }
        self.nodes.get_mut(&device).expect("known node").sort(groups);
        Ok(())
    }
}

impl Node {
    fn sort(&mut self, groups: Groups) {
        self.doubled = true;
        let wholes: Vec<PgId> = self.stores.keys().copied().filter(|pg| !groups.is_half(*pg)).collect();
        for pg in wholes {
            let half = groups.half(pg);
            let goes = |chunk| groups.of(chunk) == half;
            let store = self.stores.get_mut(&pg).expect("just seen").split(goes);
            self.stores.insert(half, store);
            let earlier = self.pgs.remove(&half);
            if let Some(core) = self.pgs.get_mut(&pg) {
                let mut core = core.split_off(half, goes);
                if let Some(earlier) = earlier {
                    core.hears(earlier);
                }
                self.pgs.insert(half, core);
            }
            if let Some(Stage::Dropping | Stage::Forgetting { .. }) = self.departed.get(&pg) {
                self.stores.get_mut(&half).expect("just made").row = false;
                self.departed.insert(half, Stage::Dropping);
            }
            if let Some(epoch) = self.dropped_in.get(&pg) {
                self.dropped_in.insert(half, *epoch);
            }
        }
    }

    /// Returns the store that holds `pg`: the parent PG's until this device has split.
    pub(super) fn store_of(&self, pg: PgId, groups: Groups) -> Option<&PgStore> {
        self.stores.get(&if self.doubled { pg } else { groups.whole(pg) })
    }

    /// Returns the store that holds `chunk`.
    pub(super) fn store_with(&self, chunk: ChunkId, groups: Groups) -> Option<&PgStore> {
        self.stores.get(&Groups { doubled: self.doubled, ..groups }.of(chunk))
    }
}

impl PgStore {
    /// Makes all pending changes durable, then splits off the chunks for which `goes` is true.
    fn split(&mut self, goes: impl Fn(ChunkId) -> bool) -> Self {
        self.flush_all();
        self.reserved.clear();
        self.promised = 0;
        let mut half = Self::default();
        (half.applied, half.durable) = (self.applied.split(&goes), self.durable.split(&goes));
        half.failed = self.failed.map(|_| EffectTicket(0));
        (half.row, half.dropped) = (self.row, self.dropped);
        half
    }
}

impl Image {
    fn split(&mut self, goes: impl Fn(ChunkId) -> bool) -> Self {
        self.floor = self.recovered().highest;
        let mut half = self.clone();
        half.chunks.retain(|chunk, _| goes(*chunk));
        half.bad.retain(|(chunk, _)| goes(*chunk));
        half.operations.retain_chunks(&goes);
        self.chunks.retain(|chunk, _| !goes(*chunk));
        self.bad.retain(|(chunk, _)| !goes(*chunk));
        self.operations.retain_chunks(|chunk| !goes(chunk));
        half
    }
}
