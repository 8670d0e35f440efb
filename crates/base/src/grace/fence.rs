//! The leader's part of the grace: which tokens no server accepts any more.
//!
//! Servers that are cut off keep the terms that they last heard. So every earlier set of terms counts too, until it is
//! retired.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use pflex_proto::ids::{LogTime, Revision, SdsId};

use super::{
    Attestation, LEASE, MAX_TOKEN_LEAD_MS, REVOKED_WITHIN_MS, TOKEN_LIFETIME_MS, Terms, attester::BREAK, between,
};
use crate::clock::MonotonicTime;

/// A server that has sent no heartbeat for this long is not reached.
const UNHEARD_AFTER: Duration = Duration::from_secs(3);
/// The wait that is predicted while the leader reaches enough servers.
const SOON: Duration = Duration::from_secs(1);
/// Bounds the samples of the leader's clock.
const SAMPLES_PER_GRACE: u32 = 1_000;

/// What one leader has learned in its term.
#[derive(Debug, Default)]
pub struct Fence {
    reports: BTreeMap<SdsId, Report>,
    /// What the reports showed at each recent tick. It holds once the attestations from before have run out.
    pending: VecDeque<(MonotonicTime, BTreeMap<Revision, Progress>)>,
    /// By the revision of the terms.
    settled: BTreeMap<Revision, Progress>,
    samples: VecDeque<Sample>,
    /// The log time of the first tick.
    began: Option<LogTime>,
}

#[derive(Clone, Copy, Debug)]
struct Report {
    /// `None` for a server that attests nothing: it is off, or its release has no grace.
    attestation: Option<Attestation>,
    at: MonotonicTime,
    log_time: LogTime,
}

#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    /// The tokens that were issued by this time get no grace under the terms.
    issued_by: Option<LogTime>,
    /// No token does.
    is_retired: bool,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    at: MonotonicTime,
    log_time: LogTime,
    terms: Revision,
}

/// Why tokens may still have the grace.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Obstacle {
    /// The attesters that the leader does not reach. Empty if it reaches enough.
    pub unheard: Vec<SdsId>,
    /// How long the wait lasts if no more are reached.
    pub left: Duration,
}

impl Fence {
    /// Records a server's heartbeat, or with `None` that the server attests nothing until its next one.
    pub fn record(&mut self, server: SdsId, attestation: Option<Attestation>, log_time: LogTime, now: MonotonicTime) {
        self.reports.insert(server, Report { attestation, at: now, log_time });
    }

    /// Draws the conclusions from the reports. `terms` are all that are not retired, oldest first.
    pub fn tick(&mut self, terms: &[Terms], log_time: LogTime, now: MonotonicTime) {
        self.began.get_or_insert(log_time);
        let newest = terms.last().map(|it| it.revision).unwrap_or_default();
        self.pending
            .push_back((now, terms.iter().map(|it| (it.revision, self.reported(it, newest, log_time))).collect()));
        while let Some((_, found)) = self.pending.pop_front_if(|(at, _)| now.since(*at) >= with_drift(LEASE)) {
            found.into_iter().for_each(|(revision, progress)| self.settle(revision, progress));
        }

        let longest = terms.iter().map(run_out).max().unwrap_or_default();
        let interval = SOON.max(longest / SAMPLES_PER_GRACE);
        if self.samples.back().is_none_or(|last| now.since(last.at) >= interval) {
            self.samples.push_back(Sample { at: now, log_time, terms: newest });
        }
        for terms in terms {
            let old = self.samples.partition_point(|sample| now.since(sample.at) >= run_out(terms));
            if let Some(sample) = old.checked_sub(1).map(|last| self.samples[last]) {
                let is_retired = sample.terms > terms.revision;
                self.settle(terms.revision, Progress { issued_by: Some(sample.log_time), is_retired });
            }
        }
        while self.samples.pop_front_if(|sample| now.since(sample.at) > longest + 2 * interval).is_some() {}
        self.settled.retain(|revision, _| terms.iter().any(|it| it.revision == *revision));
    }

    /// Returns the revisions of the `terms` that no server can use any more.
    pub fn retired(&self, terms: &[Terms]) -> Vec<Revision> {
        let former = terms.split_last().map_or(&[][..], |(_, former)| former);
        former.iter().filter(|it| it.length.is_zero() || self.progress(it).is_retired).map(|it| it.revision).collect()
    }

    /// Returns why a token that was issued by `issued_by` may still have the grace. The caller also waits for the token
    /// to expire.
    pub fn obstacle(&self, terms: &[Terms], issued_by: LogTime, now: MonotonicTime) -> Option<Obstacle> {
        let is_open = |terms: &&Terms| {
            let progress = self.progress(terms);
            !terms.length.is_zero() && !progress.is_retired && progress.issued_by < Some(issued_by)
        };
        let waited = self.samples.iter().find(|it| it.log_time >= issued_by).map(|it| now.since(it.at));
        let obstacle = |terms: &Terms| match self.unheard(terms, now) {
            unheard if 2 * unheard.len() <= terms.attesters.len() => Obstacle { unheard: Vec::new(), left: SOON },
            unheard => Obstacle { unheard, left: run_out(terms).saturating_sub(waited.unwrap_or_default()).max(SOON) },
        };
        terms.iter().filter(is_open).map(obstacle).max_by_key(|it| (it.left, it.unheard.len()))
    }

    /// Returns the latest issue time of a token that `server` accepts; `None` before the first tick.
    pub fn newest_token_of(&self, server: SdsId) -> Option<LogTime> {
        let heard = self.reports.get(&server).map(|report| report.log_time).or(self.began)?;
        Some(LogTime(heard.0 + MAX_TOKEN_LEAD_MS))
    }

    /// Returns whether the last heartbeat of `server` showed that its release has the grace.
    pub fn attests(&self, server: SdsId) -> bool {
        self.reports.get(&server).is_some_and(|report| report.attestation.is_some())
    }

    /// Returns whether `server` has just sent a heartbeat with an attestation.
    pub fn is_heard(&self, server: SdsId, now: MonotonicTime) -> bool {
        self.reports.get(&server).is_some_and(|it| it.attestation.is_some() && now.since(it.at) < UNHEARD_AFTER)
    }

    /// Returns whether `server` has announced its stop, or was confirmed to be off, since its last attestation.
    pub fn is_off(&self, server: SdsId) -> bool {
        self.reports.get(&server).is_some_and(|report| report.attestation.is_none())
    }

    /// Returns since when most attesters had heard no leader, if they have just returned from such a break. Their marks
    /// show it for as long as they are held.
    pub fn recent_break(&self, terms: &Terms, now: MonotonicTime) -> Option<LogTime> {
        let held_mark = |server: &SdsId| {
            let report = self.reports.get(server).filter(|_| self.is_heard(*server, now))?;
            report.attestation.map(|it| it.expired).filter(|mark| between(*mark, report.log_time) > BREAK)
        };
        let mut marks = Vec::from_iter(terms.attesters.iter().filter_map(held_mark));
        marks.sort_unstable();
        marks.get(terms.attesters.len() / 2).copied()
    }

    fn unheard(&self, terms: &Terms, now: MonotonicTime) -> Vec<SdsId> {
        terms.attesters.iter().copied().filter(|server| !self.is_heard(*server, now) && !self.is_off(*server)).collect()
    }

    /// Returns how far half of the attesters have got.
    fn reported(&self, terms: &Terms, newest: Revision, log_time: LogTime) -> Progress {
        // A server that attests nothing now begins with a later timestamp, and with the terms of that time.
        let values = |report: &Report| report.attestation.map_or((log_time, newest), |it| (it.expired, it.terms));
        let mut reports = Vec::from_iter(terms.attesters.iter().filter_map(|it| self.reports.get(it)).map(values));
        reports.sort_unstable_by(|a, b| b.cmp(a));
        let half = terms.attesters.len().div_ceil(2);
        let expired = half.checked_sub(1).map_or(Some(log_time), |last| reports.get(last).map(|(expired, _)| *expired));
        Progress {
            issued_by: expired.and_then(|expired| expired.0.checked_sub(TOKEN_LIFETIME_MS)).map(LogTime),
            is_retired: newest > terms.revision
                && reports.iter().filter(|(_, it)| *it > terms.revision).count() >= half,
        }
    }

    fn settle(&mut self, terms: Revision, found: Progress) {
        let known = self.settled.entry(terms).or_default();
        known.issued_by = known.issued_by.max(found.issued_by);
        known.is_retired |= found.is_retired;
    }

    fn progress(&self, terms: &Terms) -> Progress {
        self.settled.get(&terms.revision).copied().unwrap_or_default()
    }
}

/// Returns the time after its issue by which a token has used up the grace on every server.
fn run_out(terms: &Terms) -> Duration {
    Duration::from_millis(REVOKED_WITHIN_MS) + with_drift(terms.length)
}

/// Two clocks differ by at most 1,000 ppm.
fn with_drift(duration: Duration) -> Duration {
    duration + duration / 1_000
}
