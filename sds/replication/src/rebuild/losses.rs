//! Decides when a resync stops waiting for blocks that no in-sync replica can read (safety rule S13).
//!
//! The joiner then stores them as lost, in place of whatever it had there, and the rest of the PG gets its replica.

use std::collections::BTreeMap;

use pflex_proto::ids::ChunkId;

use crate::limits::{LOSS_CONFIRMATIONS, MAX_LOST_BLOCKS, RESYNC_BACKLOG};

/// The losses of one resync attempt.
#[derive(Debug, Default)]
pub(crate) struct Losses {
    /// How often the copy of each chunk has found a block that no in-sync replica can read.
    confirmations: BTreeMap<ChunkId, u8>,
    copied_blocks: u32,
}

impl Losses {
    pub(crate) fn confirm(&mut self, chunk: ChunkId) {
        if self.confirmations.len() < RESYNC_BACKLOG || self.confirmations.contains_key(&chunk) {
            let count = self.confirmations.entry(chunk).or_default();
            *count = count.saturating_add(1);
        }
    }

    /// Returns whether a delta with this many lost blocks may be sent, and counts them if so.
    pub(crate) fn admit(&mut self, chunk: ChunkId, blocks: u32) -> bool {
        let is_confirmed = self.confirmations.get(&chunk).is_some_and(|count| *count >= LOSS_CONFIRMATIONS);
        let is_admitted = is_confirmed && self.copied_blocks + blocks <= MAX_LOST_BLOCKS;
        if is_admitted {
            self.copied_blocks += blocks;
        }
        is_admitted
    }
}
