//! Reads of stripes: which ranges of shards to fetch, and how the answers become verified blocks or a shard.
//!
//! 1. Make a [`ReadPlan`], and fetch its ranges. When another position must be avoided, make a new one.
//! 2. Give all answers so far, of any plan, to [`assemble`] or [`rebuild_shard`].
//! 3. After a mismatch, fetch the ranges of [`ReadPlan::widened`], and repeat step 2 once.

mod assembly;
mod parity;
mod plan;

pub use assembly::{Fragment, Verified, assemble, rebuild_shard};
pub use parity::{ParityCheck, check_parity};
pub use plan::{ReadPlan, ShardRange};

use crate::scheme::{Scheme, ShardPosition};

/// Why a read of a stripe has no plan or no result. It never yields unverified bytes instead (E10, E11).
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages explain the variants and their fields")]
pub enum ReadError {
    #[error("the stripe has no block {block}")]
    NoSuchBlock { block: u8 },
    #[error("the scheme {scheme} has no shard {position}")]
    NoSuchPosition { scheme: Scheme, position: ShardPosition },
    #[error("{checksums} checksums do not fit a read of {blocks} blocks")]
    WrongChecksumCount { blocks: usize, checksums: usize },
    #[error("shard {position} is unavailable, and too few others are available to decode it")]
    TooFewShards { position: ShardPosition },
    #[error("block {block} does not match its checksum, whichever of the fetched shards are used")]
    BlockMismatch { block: u8 },
    #[error("shard {position} does not match its digest, whichever of the fetched shards are used")]
    DigestMismatch { position: ShardPosition },
}
