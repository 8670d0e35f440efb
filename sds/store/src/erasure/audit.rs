//! Lists a replica's chunks in the order of their shard stacks, in which an audit compares them.

use std::ops::{Bound, RangeBounds as _};

use pflex_proto::ids::{ChunkId, PgId};

use super::shard_stack::{first_chunk_of_window, first_stack_of_window, shard_stack_of};
use crate::{ChunkFilter, ChunkSummary, Store, just_before};

/// A page ends with the window in which it has examined this many chunks, even if none has a stripe.
const MAX_EXAMINED: usize = if cfg!(test) { 8 } else { 4096 };

impl Store {
    /// Returns the PG's chunks that have stripes or are damaged, and whose shard stacks are in `range`. After about
    /// `limit` it ends, and also returns the position among the shard stacks up to which it is complete. Needs no IO.
    pub fn chunks_of_shards(
        &self,
        pg: PgId,
        range: (Bound<ChunkId>, Bound<ChunkId>),
        limit: usize,
    ) -> (Vec<ChunkSummary>, Option<ChunkId>) {
        let from = match range.0 {
            Bound::Included(stack) | Bound::Excluded(stack) => first_chunk_of_window(stack),
            Bound::Unbounded => ChunkId::default(),
        };
        let mut found = Vec::new();
        let mut end = None;
        let mut window = None;
        for (examined, summary) in self.summaries(from.., ChunkFilter::Pg(pg)).enumerate() {
            let stack = shard_stack_of(summary.id);
            let first = first_stack_of_window(stack);
            if window.replace(first) != Some(first) {
                if !(Bound::Unbounded, range.1).contains(&first) {
                    break;
                }
                if (found.len() >= limit || examined >= MAX_EXAMINED) && range.contains(&just_before(first)) {
                    end = Some(just_before(first));
                    break;
                }
            }
            if range.contains(&stack) && (summary.stripe_count() > 0 || self.is_damaged(summary.id)) {
                found.push((stack, summary));
            }
        }
        found.sort_unstable_by_key(|(stack, summary)| (*stack, summary.id));
        if found.len() > limit {
            let last = found[limit].0;
            found.retain(|(stack, _)| *stack <= last);
            end = Some(last);
        }
        (found.into_iter().map(|(_, summary)| summary).collect(), end)
    }
}
