//! Finds the chunks that a resync must copy, by comparing the joiner's list of chunk versions with the primary's, one
//! page at a time (safety rules S10, S25).
//!
//! For each range the joiner lists first, then the primary.
//!
//! **Invariant:** no write to a chunk beyond `compared` is forwarded. The joiner's entries for those chunks therefore
//! stay valid, and the primary's next page shows the write, because it is above the joiner's watermark. A write that is
//! ordered while that page is being listed makes its chunk dirty.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pflex_proto::ids::{ChunkId, Member, Sequence, Version};

use super::joiner::list_lower_bound;
use crate::{
    effect::Effect,
    limits::{JOINER_TIMEOUT, NEXT_PAGE_TIMEOUT},
    message::Body,
    state::{Cx, ReplicaState},
    types::{ChunkEntry, ChunkRange, ListCursor, Round, Time, VersionPage},
};

/// The primary's progress in comparing its chunk versions with a joiner's.
#[derive(Debug)]
pub(super) struct ListComparison {
    step: ComparisonStep,
    /// The chunks up to here are compared.
    compared: ListCursor,
    /// The joiner has listed its chunks up to here.
    joiner_listed: ListCursor,
    /// The joiner's entries between `compared` and `joiner_listed`.
    joiner_versions: BTreeMap<ChunkId, Option<Version>>,
    joiner_watermark: Sequence,
    estimate: Option<Estimate>,
}

#[derive(Debug)]
enum ComparisonStep {
    /// The resync has enough chunks to copy, or all are compared.
    Idle,
    /// The joiner is listing its next page.
    JoinerPage { since: Time, timeout: Duration },
    /// The primary is listing its next page; `dirty` has the chunks written meanwhile.
    OwnPage { round: Round, dirty: BTreeSet<ChunkId> },
}

/// Extrapolates how many of the chunks not yet compared will differ. Recent pages weigh more, because an interrupted
/// resync leaves a prefix of equal chunks.
#[derive(Debug, Default)]
struct Estimate {
    examined: usize,
    unexamined: usize,
    recently_examined: f64,
    recently_differing: f64,
}

impl ListComparison {
    /// Starts a comparison whose first page `JoinStart` has requested.
    pub(super) fn new(now: Time) -> Self {
        Self {
            step: ComparisonStep::JoinerPage { since: now, timeout: JOINER_TIMEOUT },
            compared: ListCursor::Start,
            joiner_listed: ListCursor::Start,
            joiner_versions: BTreeMap::new(),
            joiner_watermark: Sequence(0),
            estimate: None,
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.compared == ListCursor::End
    }

    pub(super) fn has_timed_out<D>(&self, cx: &Cx<'_, D>, joiner: Member) -> bool {
        matches!(self.step, ComparisonStep::JoinerPage { since, timeout } if cx.is_overdue(joiner, since, timeout))
    }

    /// Estimates how many of the chunks not yet compared must be copied; `None` before the first page.
    pub(super) fn remaining(&self) -> Option<usize> {
        let estimate = self.estimate.as_ref()?;
        let share = (estimate.recently_differing / estimate.recently_examined.max(1.0)).min(1.0);
        Some(if self.is_complete() { 0 } else { (estimate.unexamined as f64 * share).round() as usize })
    }

    /// Notes a write that is about to be ordered. Returns whether its chunk has been compared.
    pub(super) fn on_write(&mut self, chunk: ChunkId) -> bool {
        if ListCursor::After(chunk) <= self.compared {
            return true;
        }
        if let ComparisonStep::OwnPage { dirty, .. } = &mut self.step {
            dirty.insert(chunk);
            planted!(ForgetDirtyDuringList => dirty.clear());
        }
        planted!(ForwardUncompared => return self.compared != ListCursor::Start);
        false
    }

    /// Starts comparing the next range, unless one is being compared or none is left.
    pub(super) fn advance<D: Clone>(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        joiner: Member,
        round: Round,
    ) {
        if !matches!(self.step, ComparisonStep::Idle) || self.is_complete() {
            return;
        }
        if self.compared < self.joiner_listed {
            return self.list_own(base, cx);
        }
        self.step = ComparisonStep::JoinerPage { since: cx.now, timeout: NEXT_PAGE_TIMEOUT };
        base.send(cx, joiner, Body::ListMore { round, from: self.joiner_listed });
    }

    /// Handles a `VersionPage` message from the joiner.
    pub(super) fn on_joiner_page<D: Clone>(
        &mut self,
        base: &mut ReplicaState<D>,
        cx: &mut Cx<'_, D>,
        watermark: Sequence,
        range: ChunkRange,
        entries: &[ChunkEntry],
    ) {
        let is_next = range.from == self.joiner_listed && range.from < range.to;
        if is_next && matches!(self.step, ComparisonStep::JoinerPage { .. }) {
            let entries = entries.iter().filter(|entry| range.contains(entry.chunk));
            self.joiner_versions.extend(entries.map(|entry| (entry.chunk, entry.version)));
            self.joiner_listed = range.to;
            self.joiner_watermark = watermark;
            self.list_own(base, cx);
        }
    }

    fn list_own<D: Clone>(&mut self, base: &mut ReplicaState<D>, cx: &mut Cx<'_, D>) {
        let round = base.next_round();
        self.step = ComparisonStep::OwnPage { round, dirty: BTreeSet::new() };
        let range = ChunkRange { from: self.compared, to: self.joiner_listed };
        cx.emit(Effect::ListVersions { round, above: list_lower_bound(self.joiner_watermark), range });
    }

    /// Compares the primary's page. Returns the chunks in its range that must be copied; `None` if it is not the page
    /// requested.
    pub(super) fn on_own_page(&mut self, of: Round, page: &VersionPage) -> Option<BTreeSet<ChunkId>> {
        let ComparisonStep::OwnPage { round, dirty } = &mut self.step else { return None };
        if of != *round {
            return None;
        }
        let mut differing = std::mem::take(dirty);
        self.step = ComparisonStep::Idle;
        self.compared = page.range.to;
        planted!(SkipRestOfRange => self.compared = self.joiner_listed);
        differing.retain(|chunk| page.range.contains(*chunk));
        for entry in &page.entries {
            // A partly copied (unsynced) chunk has no version and never matches, not even another such chunk.
            let theirs = self.joiner_versions.remove(&entry.chunk).flatten();
            if theirs.is_none() || theirs != entry.version {
                differing.insert(entry.chunk);
            }
        }
        // A chunk that only the joiner listed is older or absent here, so it is copied or deleted there.
        while let Some(theirs) = self.joiner_versions.first_entry()
            && ListCursor::After(*theirs.key()) <= self.compared
        {
            differing.insert(theirs.remove_entry().0);
        }
        self.estimate.get_or_insert_default().add(page, differing.len());
        Some(differing)
    }
}

impl Estimate {
    /// The weight of the earlier pages when another is added.
    const DECAY: f64 = 0.875;

    fn add(&mut self, page: &VersionPage, differing: usize) {
        self.examined += page.examined;
        self.unexamined = page.pg_chunks.saturating_sub(self.examined);
        self.recently_examined = self.recently_examined * Self::DECAY + page.examined as f64;
        self.recently_differing = self.recently_differing * Self::DECAY + differing as f64;
    }
}
