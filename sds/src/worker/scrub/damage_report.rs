//! Reports the damaged chunks that no replica can supply, without waiting for a client or a scrub to read them.

use std::{collections::BTreeSet, sync::atomic::Ordering};

use pflex_proto::ids::ChunkId;

use super::ScrubScheduler;
use crate::worker::{context::env::Env, pg::table::PgTable};

/// The damaged chunks that this device has reported as unreadable.
#[derive(Debug, Default)]
pub(crate) struct DamageReport(BTreeSet<ChunkId>);

impl DamageReport {
    /// Updates the device's list of unreadable chunks. Runs every tick.
    pub(in crate::worker) fn update(&mut self, env: &Env, pgs: &PgTable, scrub: &mut ScrubScheduler) {
        let mut reported = BTreeSet::new();
        // A replica that serves with damaged chunks is the last one in sync.
        for (pg, replica) in pgs.iter().filter(|(_, replica)| replica.core.is_serving()) {
            for chunk in replica.core.damaged() {
                // One that a resync or a request has reported is tracked too, so that its repair ends the report.
                let is_new = !self.0.contains(chunk) && !scrub.is_unreadable(*chunk);
                // A returning replica may have the chunk. If it does not, the resync reports that.
                if is_new && !replica.joiners.is_empty() {
                    continue;
                }
                if is_new {
                    tracing::error!(
                        %pg, device = %env.own.device, %chunk,
                        "critical: a chunk's metadata is unreadable, and no other replica is in sync"
                    );
                    env.counters.unreadable_blocks.fetch_add(1, Ordering::Relaxed);
                }
                scrub.mark_unreadable(*pg, *chunk);
                reported.insert(*chunk);
            }
        }
        let is_damaged = |chunk: &ChunkId| pgs.replicas().any(|replica| replica.core.damaged().contains(chunk));
        for chunk in self.0.difference(&reported).copied().collect::<Vec<_>>() {
            if is_damaged(&chunk) {
                reported.insert(chunk);
            } else {
                scrub.mark_readable(chunk);
            }
        }
        self.0 = reported;
    }
}
