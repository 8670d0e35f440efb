//! The request counters of the played servers and clients, and the state of their heartbeat and map streams.

use std::{
    fmt,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Instant,
};

use pflex_proto::pb::ComponentKind;

/// Number of failures of played servers and clients that are printed; later ones are only counted.
const MAX_PRINTED_FAILURES: u64 = 8;

#[derive(Default)]
pub(super) struct Counts {
    pub(super) heartbeats: AtomicU64,
    pub(super) reports: AtomicU64,
    pub(super) renewals: AtomicU64,
    /// Reports of token usage.
    pub(super) usage_reports: AtomicU64,
    /// Reports of a device's space usage.
    pub(super) censuses: AtomicU64,
    pub(super) full_maps: AtomicU64,
    /// Messages with cluster map updates that the played processes received, and the number of updates in them.
    pub(super) messages: AtomicU64,
    pub(super) updates: AtomicU64,
    pub(super) failures: AtomicU64,
}

/// The benchmark's request counters at one moment, or the difference between two moments.
#[derive(Clone, Copy, Default, serde::Serialize)]
pub(super) struct CountsSnapshot {
    pub(super) heartbeats: u64,
    pub(super) reports: u64,
    pub(super) renewals: u64,
    pub(super) usage_reports: u64,
    pub(super) censuses: u64,
    pub(super) full_maps: u64,
    pub(super) messages: u64,
    pub(super) updates: u64,
    pub(super) failures: u64,
}

impl Counts {
    /// Counts a failure of a played server or client, and prints it if it is among the first few.
    pub(super) fn record_failure(&self, who: &str, doing: &str, why: &dyn fmt::Display) {
        if self.failures.fetch_add(1, Ordering::Relaxed) < MAX_PRINTED_FAILURES {
            eprintln!("{who}: {doing}: {why}");
        }
    }

    pub(super) fn since(&self, before: &CountsSnapshot) -> CountsSnapshot {
        let of = |count: &AtomicU64, before: u64| count.load(Ordering::Relaxed) - before;
        CountsSnapshot {
            heartbeats: of(&self.heartbeats, before.heartbeats),
            reports: of(&self.reports, before.reports),
            renewals: of(&self.renewals, before.renewals),
            usage_reports: of(&self.usage_reports, before.usage_reports),
            censuses: of(&self.censuses, before.censuses),
            full_maps: of(&self.full_maps, before.full_maps),
            messages: of(&self.messages, before.messages),
            updates: of(&self.updates, before.updates),
            failures: of(&self.failures, before.failures),
        }
    }
}

/// Which leader receives each server's heartbeats, and which components have a live map watch.
pub(super) struct Streams {
    /// For each server, the Raft term of the MDM leader that answered its last heartbeat.
    terms: Vec<AtomicU64>,
    servers: Vec<AtomicBool>,
    clients: Vec<AtomicBool>,
    /// When the first played server lost its heartbeat stream to the MDM, since `forget_breaks`.
    first_break: Mutex<Option<Instant>>,
}

impl Streams {
    pub(super) fn new(sds: u32, sdc: u32) -> Self {
        let flags = |n: u32| (0..n).map(|_| AtomicBool::new(false)).collect();
        Self {
            terms: (0..sds).map(|_| AtomicU64::new(0)).collect(),
            servers: flags(sds),
            clients: flags(sdc),
            first_break: Mutex::default(),
        }
    }

    pub(super) fn record_heartbeat(&self, n: u32, term: u64) {
        self.terms[n as usize].store(term, Ordering::Relaxed);
    }

    pub(super) fn record_break(&self) {
        self.first_break.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert_with(Instant::now);
    }

    pub(super) fn set_watching(&self, kind: ComponentKind, n: u32, is_watching: bool) {
        let flags = if kind == ComponentKind::Sds { &self.servers } else { &self.clients };
        flags[n as usize].store(is_watching, Ordering::Relaxed);
    }

    /// Returns the newest Raft term that any server has seen.
    pub(super) fn term(&self) -> u64 {
        self.terms.iter().map(|term| term.load(Ordering::Relaxed)).max().unwrap_or(0)
    }

    /// Returns the number of servers whose heartbeats no MDM leader of a Raft term after `term` has answered yet.
    pub(super) fn count_without_heartbeat_after(&self, term: u64) -> usize {
        self.terms.iter().filter(|last_term| last_term.load(Ordering::Relaxed) <= term).count()
    }

    /// Returns the number of played servers and clients that are not receiving cluster map updates.
    pub(super) fn count_without_watch(&self) -> usize {
        self.servers.iter().chain(&self.clients).filter(|is_watching| !is_watching.load(Ordering::Relaxed)).count()
    }

    /// Resets `first_break`, so that the next break of a heartbeat stream is recorded.
    pub(super) fn forget_breaks(&self) {
        *self.first_break.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    pub(super) fn first_break(&self) -> Option<Instant> {
        *self.first_break.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
