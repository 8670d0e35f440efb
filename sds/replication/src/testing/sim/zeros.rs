//! Clients zero whole chunks, and skip those that the primary reports as already zeros (safety rule S13).
//!
//! Each zeroing writes a unique value that counts as zeros, so that the history can tell them apart. A report that a
//! chunk is zeros counts as an instantaneous read, and its result as flushed.

use pflex_proto::ids::{ChunkId, DeviceId, PgId};

use super::{
    rng::Rng,
    store::{BLOCKS, is_zeros},
    world::World,
};
use crate::ChunkEntry;

/// The state of the chunk-zeroing workload, with its own random generator so other simulations are unaffected.
pub(super) struct Zeros {
    rng: Rng,
    /// How many chunks were reported as zeros, and how many of those had been written before.
    pub(super) reported: (u64, u64),
}

impl World {
    /// Creates a simulation where clients zero chunks. Even seeds use a writeback pool.
    pub(super) fn with_zeros(seed: u64) -> Self {
        let mut world = Self::new(seed, seed.is_multiple_of(2));
        world.zeros = Some(Zeros { rng: Rng::new(seed ^ 0x2e05), reported: (0, 0) });
        world
    }

    /// Decides whether a simulated client's next write zeroes its whole chunk.
    pub(super) fn zeroes(&mut self) -> bool {
        self.zeros.as_mut().is_some_and(|zeros| zeros.rng.percent(40))
    }

    /// Sometimes asks a device, which may be the primary, whether a chunk is zeros, and records the result.
    pub(super) fn query_zeros(&mut self, device: DeviceId, pg: PgId, chunk: ChunkId) -> Result<(), String> {
        let Some(zeros) = &mut self.zeros else { return Ok(()) };
        if !zeros.rng.percent(50) {
            return Ok(());
        }
        let node = &self.nodes[&device];
        let (Some(core), Some(store)) = (node.pgs.get(&pg), node.stores.get(&pg)) else { return Ok(()) };
        let stored = store.applied.chunks.get(&chunk).cloned();
        let found = stored.as_ref().map(|stored| ChunkEntry { chunk, version: stored.version });
        let blocks = stored.map_or([0; BLOCKS], |stored| stored.blocks);
        if !blocks.iter().all(|value| is_zeros(*value)) || !core.reads_zeros(node.clock(self.now), &node.leases, found)
        {
            return Ok(());
        }
        zeros.reported.0 += 1;
        zeros.reported.1 += u64::from(found.is_some());
        self.next += 1;
        let at = self.next;
        for (block, value) in blocks.into_iter().enumerate() {
            self.history.read((chunk, block), value, at, at)?;
            self.history.flushed((chunk, block), value);
        }
        Ok(())
    }
}
