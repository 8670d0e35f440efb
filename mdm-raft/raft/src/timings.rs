//! Records when each stage of the log (write, sync, peer acknowledgement, commit, apply) reached which index, so that a
//! proposal can be traced after it has completed.
//!
//! A stage handles many entries at once and is recorded once for all of them, whether or not a trace is wanted. The
//! records that cover an entry are looked up only for sampled proposals.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use pflex_common::telemetry::{
    latency_histogram::Histogram,
    trace::{ActiveSpan, Context, FinishedSpan, Kind, export_span, should_export},
};
use pflex_proto::ids::MdmId;

use super::group::ProposeError;

/// Timestamps kept per stage of a Raft log write (sync, commit and so on): about one second on a busy leader. A slower
/// proposal is traced with those that remain.
const MAX_RECORDS: usize = 4_096;

/// When this MDM's Raft log entries were written, synced, committed and applied. Clones share it.
#[derive(Clone, Default)]
pub(super) struct StageTimings(Arc<Stages>);

#[derive(Default)]
struct Stages {
    /// When Raft log entries became readable, so that replication and the sync can start.
    written: Milestones,
    /// When Raft log entries became durable on this MDM.
    synced: Milestones,
    /// When Raft log entries became durable on each peer.
    acknowledged: Mutex<BTreeMap<MdmId, Arc<Milestones>>>,
    /// When Raft log entries were committed, and applying them began.
    committed: Milestones,
    /// When Raft log entries were applied, just before their proposers are answered.
    applied: Milestones,
    latencies: StageLatencies,
    /// The durations of the last two syncs, the latest first.
    last_syncs: Mutex<[Duration; 2]>,
}

/// Latency histograms of the stages of this MDM's Raft log.
#[derive(Debug, Default)]
pub struct StageLatencies {
    /// Duration of one disk sync of the Raft log, which covers all waiting entries.
    pub sync: Histogram,
    /// Time from appending an entry until this MDM begins to apply it as committed. Measured for the last entry of each
    /// batch.
    pub commit: Histogram,
    /// Time to apply one batch of committed Raft log entries.
    pub apply: Histogram,
}

/// The last Raft log index that a stage (such as sync or commit) covered at each step, with the time. Both increase
/// along the queue.
#[derive(Default)]
struct Milestones(Mutex<VecDeque<(u64, Instant)>>);

impl Milestones {
    fn reached(&self, index: u64, at: Instant) {
        let mut records = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Drop the timings of entries at or after `index`: a new leader may have truncated the Raft log.
        while records.back().is_some_and(|(last, _)| *last >= index) {
            records.pop_back();
        }
        if records.len() == MAX_RECORDS {
            records.pop_front();
        }
        records.push_back((index, at));
    }

    /// Returns when the stage reached `index`, or `None` if it has not or the record was evicted.
    fn covering(&self, index: u64) -> Option<Instant> {
        let records = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let first = records.partition_point(|(last, _)| *last < index);
        let known = first > 0 || records.len() < MAX_RECORDS;
        records.get(first).filter(|_| known).map(|(_, at)| *at)
    }
}

impl StageTimings {
    pub(super) fn written(&self, index: u64) {
        self.0.written.reached(index, Instant::now());
    }

    /// Records a sync that began at `from`. `index` is the last entry that it made durable, if any.
    pub(super) fn synced(&self, index: Option<u64>, from: Instant) {
        let now = Instant::now();
        self.0.latencies.sync.record(now.duration_since(from));
        if let Some(index) = index {
            self.0.synced.reached(index, now);
        }
        let mut last = self.0.last_syncs.lock().unwrap_or_else(PoisonError::into_inner);
        *last = [now.duration_since(from), last[0]];
    }

    pub(super) fn last_syncs(&self) -> [Duration; 2] {
        *self.0.last_syncs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn acknowledged(&self, peer: MdmId, index: u64) {
        let mut peers = self.0.acknowledged.lock().unwrap_or_else(PoisonError::into_inner);
        let peer = Arc::clone(peers.entry(peer).or_default());
        drop(peers);
        peer.reached(index, Instant::now());
    }

    /// Records that the Raft log entries up to `index` were applied in a batch that began at `from`.
    pub(super) fn applied(&self, index: u64, from: Instant) {
        let now = Instant::now();
        let took = &self.0.latencies;
        self.0.committed.reached(index, from);
        self.0.applied.reached(index, now);
        took.apply.record(now.duration_since(from));
        if let Some(written) = self.0.written.covering(index) {
            took.commit.record(from.saturating_duration_since(written));
        }
    }

    pub(super) fn latencies(&self) -> &StageLatencies {
        &self.0.latencies
    }

    /// Ends the span of a completed proposal, and emits a child span for each stage if the trace is sampled.
    pub(super) fn proposed(&self, span: ActiveSpan, index: Option<u64>, error: Option<&ProposeError>) {
        if let Some(index) = index.filter(|_| should_export(span.context(), span.elapsed(), error.is_some())) {
            self.emit_spans(span.context(), index);
        }
        let attributes = || index.map(|index| ("pflex.raft.index", index.to_string())).into_iter().collect();
        span.end(error.map(ToString::to_string), || ("raft propose", attributes()));
    }

    fn emit_spans(&self, proposal: Context, index: u64) {
        let Some(written) = self.0.written.covering(index) else { return };
        let emit = |parent: Context, name: &'static str, from: Instant, to: Option<Instant>, attributes| {
            // Sample the child with its proposal, so that a slow proposal has all its child spans, however short they
            // are.
            let context = parent.child().with_sampling();
            let took = to?.saturating_duration_since(from);
            let parent = Some(parent);
            let kind = Kind::Internal;
            let name = name.into();
            export_span(FinishedSpan { context, parent, name, kind, began: from, took, failure: None, attributes });
            Some(context)
        };
        let committed = self.0.committed.covering(index);
        if let Some(commit) = emit(proposal, "raft commit", written, committed, Vec::new()) {
            emit(commit, "raft append", written, self.0.synced.covering(index), Vec::new());
            let peers = self.0.acknowledged.lock().unwrap_or_else(PoisonError::into_inner).clone();
            for (peer, acknowledged) in peers {
                let attributes = vec![("pflex.mdm.id", peer.to_string())];
                emit(commit, "raft replicate", written, acknowledged.covering(index), attributes);
            }
        }
        if let Some(committed) = committed {
            emit(proposal, "raft apply", committed, self.0.applied.covering(index), Vec::new());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn an_entry_was_covered_by_the_first_milestone_that_is_not_before_it() {
        let milestones = Milestones::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        milestones.reached(3, at(1));
        milestones.reached(7, at(2));
        assert_eq!(
            [1, 3, 4, 7, 8].map(|index| milestones.covering(index)),
            [Some(at(1)), Some(at(1)), Some(at(2)), Some(at(2)), None]
        );
        // A new leader truncated the Raft log and replaced the entries up to 7.
        milestones.reached(5, at(3));
        assert_eq!([5, 6].map(|index| milestones.covering(index)), [Some(at(3)), None]);
    }

    #[test]
    fn an_evicted_milestone_yields_no_time() {
        let milestones = Milestones::default();
        let now = Instant::now();
        (0..2 * MAX_RECORDS as u64).for_each(|index| milestones.reached(index, now));
        assert_eq!(milestones.covering(5), None);
        assert_eq!(milestones.covering(2 * MAX_RECORDS as u64 - 1), Some(now));
        assert_eq!(milestones.0.lock().unwrap().len(), MAX_RECORDS);
    }
}
