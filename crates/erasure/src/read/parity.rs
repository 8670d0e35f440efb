//! Compares a stripe's parity with its data, byte by byte, and finds the shard that is wrong.
//!
//! Shards that pass their digests may still disagree. The codec may have failed when the stripe was built. Or a disk has
//! dropped a write, and left blocks with the same CRC32C.

use bytes::Bytes;
use pflex_checksum::ChecksumKind;

use super::assembly::Fragment;
use crate::scheme::ShardPosition;
use crate::stripe::{Shard, StripeHeader, shard_digest};

/// What a comparison of whole shards has shown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ParityCheck<S> {
    /// The shards that pass their digests agree, or are too few to compare.
    Passed,
    /// The shard at this position is wrong, and this is the right one.
    Wrong(ShardPosition, S),
    /// The stripe was built with wrong parity, so only a new stripe helps.
    Misbuilt,
    /// Any of several shards may be the wrong one. Each may be needed to recover the data.
    Undecided,
}

impl<S> ParityCheck<S> {
    /// Converts the right shard.
    pub fn map<T>(self, convert: impl FnOnce(S) -> T) -> ParityCheck<T> {
        match self {
            Self::Passed => ParityCheck::Passed,
            Self::Wrong(position, shard) => ParityCheck::Wrong(position, convert(shard)),
            Self::Misbuilt => ParityCheck::Misbuilt,
            Self::Undecided => ParityCheck::Undecided,
        }
    }
}

type Whole = (ShardPosition, Bytes);

/// Compares those of the fragments that are whole shards.
pub fn check_parity(header: &StripeHeader, fragments: &[Fragment]) -> ParityCheck<Shard> {
    let whole = |position| {
        let is_it = |it: &&Fragment| it.position == position && it.offset == 0 && it.data.len() == header.shard_len();
        fragments.iter().rfind(is_it).map(|fragment| (position, fragment.data.clone()))
    };
    let mut shards: Vec<Whole> = header.scheme().positions().filter_map(whole).collect();
    if agree(header, &shards) {
        return ParityCheck::Passed;
    }
    // A shard that fails its digest is found and rebuilt without a comparison.
    shards.retain(|(position, data)| with_digest(header, *position, data.clone()).is_some());
    if agree(header, &shards) {
        return ParityCheck::Passed;
    }
    let mut suspects = Vec::new();
    let mut is_parity_alone = false;
    for (position, found) in &shards {
        let others: Vec<Whole> = shards.iter().filter(|(other, _)| other != position).cloned().collect();
        if agree(header, &others) {
            is_parity_alone |= is_parity(header, *position);
            let computed = with_digest(header, *position, compute(header, &others, *position).into());
            suspects.extend(computed.map(|computed| (computed, found)));
        }
    }
    if suspects.len() > 1 {
        // Parity that is zeros wherever it differs was never written, and replacing it destroys nothing.
        suspects
            .retain(|(computed, found)| is_parity(header, computed.position) && has_only_gaps(header, found, computed));
        if suspects.len() != 1 {
            return ParityCheck::Undecided;
        }
    }
    match suspects.pop() {
        Some((computed, _)) => ParityCheck::Wrong(computed.position, computed),
        // No stale block passes a checksum of the new kind.
        None if is_parity_alone || header.checksum_kind() == ChecksumKind::Xxh3 => ParityCheck::Misbuilt,
        None => ParityCheck::Undecided,
    }
}

/// Whether the first k shards give the others.
fn agree(header: &StripeHeader, shards: &[Whole]) -> bool {
    let Some((sources, rest)) = shards.split_at_checked(header.scheme().data_shards()) else { return true };
    rest.iter().all(|(position, data)| compute(header, sources, *position) == *data)
}

fn compute(header: &StripeHeader, sources: &[Whole], position: ShardPosition) -> Vec<u8> {
    let mut shard = vec![0; header.shard_len()];
    header.scheme().reconstruct(sources, &mut [(position, &mut shard)]).expect("k other shards are whole");
    shard
}

fn with_digest(header: &StripeHeader, position: ShardPosition, data: Bytes) -> Option<Shard> {
    let shard = Shard::new(position, data, header.block_size(), header.checksum_kind());
    (header.digest(position) == Some(shard_digest(&shard.checksums))).then_some(shard)
}

fn is_parity(header: &StripeHeader, position: ShardPosition) -> bool {
    position.index() >= header.scheme().data_shards()
}

fn has_only_gaps(header: &StripeHeader, found: &[u8], computed: &Shard) -> bool {
    let size = header.block_size().bytes();
    let mut blocks = found.chunks(size).zip(computed.data.chunks(size));
    blocks.all(|(found, computed)| found == computed || found.iter().all(|byte| *byte == 0))
}
