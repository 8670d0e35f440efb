//! The resident memory of a device in a coded pool.

use pflex_erasure::Scheme;
use pflex_proto::{
    ids::{ChunkId, ChunkIndex, Epoch, LayerId, PgId, PoolId, Sequence, Version, VtreeId},
    sizes_and_chunk_to_pg::{BLOCK_SIZE, pg_of},
};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::{
    ChunkSummary,
    index::{Leaf, SummaryIndex},
};
use crate::{
    chunk::Stable,
    erasure::{
        counts::StripeCounts,
        shard_stack::{pg_of_stack, shard_stack_of},
    },
    types::ChunkState,
};

const MIB: u64 = 1 << 20;
const PGS: u32 = 1024;
/// One volume stands for all. With this size, a chunk index takes as many bytes as it ever does.
const VOLUME_CHUNKS: u64 = 1 << 17;
/// A leaf after a split, which is the emptiest that it gets outside tests.
const HALF_LEAF: usize = 256;
/// What the directory of the device's database takes for a row.
const DIRECTORY_BYTES: u64 = 18;

/// Returns the memory for a TiB on a device that has a position in every PG, when no two rows are alike.
fn bytes_for_a_tib(scheme: Scheme) -> u64 {
    let mut random = ChaCha8Rng::seed_from_u64(1);
    let width = 256 / scheme.data_shards() as u32;
    let summary = |id| {
        let plain = ChunkSummary::of(id, PgId { pool: PoolId(1), index: pg_of_stack(id, PGS) }, &Stable::default());
        ChunkSummary { state: ChunkState::At(Version::ZERO), upper_layers: 1, top: LayerId(1), mask: 1, ..plain }
    };
    let mut rows = Vec::new();
    let mut shards = std::collections::BTreeMap::new();
    for index in (0..VOLUME_CHUNKS).map(ChunkIndex) {
        let id = ChunkId { vtree: VtreeId(9), layer: LayerId(0), index };
        *shards.entry(shard_stack_of(id)).or_insert(0_u32) += 1;
        if pg_of(id.vtree, index, PGS).0 as usize % scheme.total_shards() <= scheme.parity_shards() {
            let epoch = Epoch(random.random_range(1..200));
            let sequence = Sequence(random.random_range(0..1 << 30));
            let state = ChunkState::At(Version { epoch, sequence });
            let local = random.random_range(0..4);
            let coded = 256 - random.random_range(0..4_u32);
            let stripes = StripeCounts {
                headers: 1,
                coded_blocks: coded - local,
                stripe_blocks: coded,
                widths: width,
                has_base: false,
            };
            rows.push(ChunkSummary { state, upper_blocks: local, stripes, ..summary(id) });
        }
    }
    for (id, count) in shards {
        let stripes = StripeCounts { headers: count, ..StripeCounts::default() };
        let upper_blocks = count * width;
        let top = LayerId(count);
        let mask = (1 << count.min(31)) - 1;
        rows.push(ChunkSummary { upper_blocks, upper_layers: count, top, mask, stripes, ..summary(id) });
    }
    let mut index = SummaryIndex::default();
    for part in rows.chunks(HALF_LEAF) {
        let mut leaf = Leaf::default();
        part.iter().for_each(|summary| leaf.insert(leaf.len(), *summary));
        assert!(index.push_leaf(leaf));
    }
    assert!(rows.iter().step_by(100).all(|summary| index.get(summary.id) == Some(*summary)));
    let stored = VOLUME_CHUNKS * u64::from(width * BLOCK_SIZE);
    (index.bytes() as u64 + rows.len() as u64 * DIRECTORY_BYTES) * ((1 << 40) / stored)
}

#[test]
fn a_tib_of_shards_takes_at_most_128_mib_of_memory() {
    let used = Scheme::ALL.map(|scheme| (scheme.to_string(), bytes_for_a_tib(scheme).div_ceil(MIB)));
    println!("MiB for a TiB: {used:?}");
    assert!(used.iter().all(|(_, mib)| *mib <= 128), "{used:?}");
}
