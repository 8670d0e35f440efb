//! Reads every volume and snapshot from one replica alone, and compares all bytes with the clients' models. No
//! version, checksum or digest takes part, so this shares no assumption with a resync or a scrub.

use pflex_proto::{
    ids::{ChunkId, ChunkIndex, LayerId},
    sizes_and_chunk_to_pg::CHUNK_SIZE,
};
use pflex_testing::blocks::BLOCK;

use super::{
    CheckResult, World,
    clients::{CELLS, CHUNKS, offset_of, value_of},
};
use crate::store::BlockRange;

impl World {
    pub(super) fn check_all_replicas(&mut self) -> CheckResult {
        for (index, pg) in self.leader.pgs.clone().into_iter().enumerate() {
            pg.in_sync.into_iter().try_for_each(|node| self.check_replica(index, node))?;
        }
        Ok(())
    }

    pub(super) fn check_replica(&mut self, pg: usize, node: usize) -> CheckResult {
        for (id, volume) in self.leader.volumes.clone() {
            let view = self.view_of(volume);
            for index in 0..CHUNKS {
                let stack = ChunkId { vtree: volume.tree, layer: LayerId(0), index: ChunkIndex(index) };
                if self.pg_of(stack) != pg {
                    continue;
                }
                let data = self.nodes.all[node].read(&view, stack, BlockRange::WHOLE)?;
                assert_eq!(data.len(), CHUNK_SIZE as usize);
                let offsets = (index * u64::from(CHUNK_SIZE)..).step_by(BLOCK);
                for (number, (offset, block)) in offsets.zip(data.chunks(BLOCK)).enumerate() {
                    let is_right = match (0..CELLS).find(|cell| offset_of(*cell) == offset) {
                        Some(cell) => value_of(block).is_ok_and(|value| self.clients.may_read(id, cell, value)),
                        None => self.extents.expected(id, offset).is_none_or(|expected| block == expected),
                    };
                    if !is_right {
                        let tree = self.leader.trees.get(&volume.tree);
                        let stores = self.nodes.all.iter().map(|node| &node.worker.store);
                        let stored: Vec<_> = stores.map(|store| (store.chunk(stack), store.layers_of(stack))).collect();
                        return Err(format!(
                            "node {node}'s replica of PG {pg} has wrong bytes in block {number} of {stack} in volume \
                             {id}: {volume:?}, {tree:?}, {stored:?}"
                        ));
                    }
                }
            }
        }
        Ok(())
    }
}
