//! The ids of shard stacks and shard PGs. They are part of the stored format.
//!
//! A shard stack has the shards of the chunks of one *window* of a tree that are in the same PG among 4,096, their
//! *class*. A coded pool has at most that many PGs, so no split separates them.

use pflex_proto::{
    ids::{ChunkId, ChunkIndex, LayerId, PgId, PgIndex, VtreeId},
    sizes_and_chunk_to_pg::pg_of,
};

/// No tree and no PG has these bits in its id.
const SHARD_TREE: u64 = 1 << 63;
const SHARD_PG: u32 = 1 << 31;
const CLASSES: u32 = 4096;

/// The chunks of a tree whose shard stacks are adjacent: 8 for each class on average.
pub const SHARD_WINDOW_CHUNKS: u64 = 1 << 15;

/// Returns the shard stack that has the shards of a chunk, in any of its layers.
pub const fn shard_stack_of(chunk: ChunkId) -> ChunkId {
    let class = pg_of(chunk.vtree, chunk.index, CLASSES).0 as u64;
    let index = ChunkIndex(chunk.index.0 / SHARD_WINDOW_CHUNKS * CLASSES as u64 + class);
    ChunkId { vtree: shard_tree(chunk.vtree), layer: LayerId(0), index }
}

/// Whether a row has shards, and not a chunk of a volume.
pub const fn is_shard_stack(id: ChunkId) -> bool {
    id.vtree.0 & SHARD_TREE != 0
}

/// Returns the PG of the shard stacks of `pg`. The tickets of their changes become durable in it.
pub const fn shard_pg(pg: PgId) -> PgId {
    PgId { pool: pg.pool, index: PgIndex(pg.index.0 | SHARD_PG) }
}

/// The inverse of [`shard_pg`]. Returns any other PG unchanged.
pub const fn owner_pg(pg: PgId) -> PgId {
    PgId { pool: pg.pool, index: PgIndex(pg.index.0 & !SHARD_PG) }
}

/// Returns the lowest shard stack of the window that `stack` is in.
pub(super) const fn first_stack_of_window(stack: ChunkId) -> ChunkId {
    ChunkId { index: ChunkIndex(stack.index.0 - stack.index.0 % CLASSES as u64), ..stack }
}

/// Returns the lowest chunk of that window.
pub(super) const fn first_chunk_of_window(stack: ChunkId) -> ChunkId {
    let index = ChunkIndex((stack.index.0 / CLASSES as u64).saturating_mul(SHARD_WINDOW_CHUNKS));
    ChunkId { vtree: owner_tree(stack.vtree), layer: LayerId(0), index }
}

pub(crate) const fn shard_tree(vtree: VtreeId) -> VtreeId {
    VtreeId(vtree.0 | SHARD_TREE)
}

/// The inverse of [`shard_tree`]. Returns any other tree unchanged.
pub(crate) const fn owner_tree(vtree: VtreeId) -> VtreeId {
    VtreeId(vtree.0 & !SHARD_TREE)
}

/// Returns the PG of a chunk stack or shard stack, in a pool with `pg_count` PGs.
pub(crate) const fn pg_of_stack(id: ChunkId, pg_count: u32) -> PgIndex {
    if is_shard_stack(id) {
        return PgIndex((id.index.0 as u32 & (CLASSES - 1) & (pg_count - 1)) | SHARD_PG);
    }
    pg_of(id.vtree, id.index, pg_count)
}

/// Returns the PG `index` of the same pool and kind as `pg`.
pub(crate) const fn sibling_pg(pg: PgId, index: u32) -> PgId {
    PgId { pool: pg.pool, index: PgIndex(index | (pg.index.0 & SHARD_PG)) }
}
