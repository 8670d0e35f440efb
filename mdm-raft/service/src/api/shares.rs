//! Shares of this MDM's bounded tables, so that no credential can lock out the others.
//!
//! One rule holds for every table: a holder gets a quarter of it, and those who are neither administrators nor
//! components get three quarters together. A caller without a credential, on a trusted host or in an open cluster, may
//! be any number of components, and has no share.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use pflex_mdm_core::{
    health::{Code, Finding, Object, Severity},
    state::limits::{MAX_CREDENTIALS, MAX_SESSIONS},
};
use pflex_proto::grpc_error_status;
use tonic::Status;

use super::{
    Limits,
    auth::password_hashing::MAX_QUEUED,
    map_watch::{MAX_FULL_MAPS, MAX_WATCHERS},
    volume_backup::MAX_QUERIES,
};

/// The retry delay of a caller that is at its share.
const RETRY_MS: u64 = 200;
/// How long a refusal stays a finding.
const REPORTED_FOR: Duration = Duration::from_secs(30);
/// The most holders that the findings of one table name.
const MAX_REPORTED: usize = 16;

/// Who is charged for an entry of a table: an API key, a user with all logins, a certificate, or an address.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Holder {
    /// A kind and a name, like `key dashboard`.
    pub(crate) name: Arc<str>,
    pub(crate) class: HolderClass,
}

/// How a table treats a holder beyond its own share.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum HolderClass {
    /// Never named in a finding, or anyone could degrade the cluster's health.
    Unauthenticated,
    Ordinary,
    /// An administrator or a component, which may use the last quarter.
    Reserved,
}

/// The shares of each table that a caller can fill.
pub(super) struct ShareTables {
    pub(super) sessions: Shares,
    pub(super) credentials: Shares,
    pub(super) proposals: Shares,
    pub(super) reads: Shares,
    pub(super) watchers: Shares,
    pub(super) full_maps: Shares,
    pub(super) password_checks: Shares,
    pub(super) backup_queries: Shares,
    pub(super) connections: Shares,
}

/// The shares of one table. The table itself enforces its capacity.
pub(super) struct Shares {
    what: &'static str,
    capacity: usize,
    usage: Arc<Mutex<Usage>>,
}

/// One entry of a holder's share, returned on drop.
#[derive(Default)]
pub(super) struct Permit(Option<(Arc<Mutex<Usage>>, Holder)>);

#[derive(Default)]
struct Usage {
    held: BTreeMap<Holder, usize>,
    /// The entries of all holders who may not use the reserve.
    unreserved: usize,
    /// When each holder last caused a refusal, and how many entries it had.
    refusals: BTreeMap<Arc<str>, (Instant, usize)>,
}

impl Holder {
    pub(crate) fn address(address: &str) -> Self {
        Self { name: format!("address {address}").into(), class: HolderClass::Unauthenticated }
    }

    pub(super) fn is_reserved(&self) -> bool {
        self.class == HolderClass::Reserved
    }
}

impl ShareTables {
    pub(super) fn new(limits: Limits) -> Self {
        Self {
            sessions: Shares::new("sessions", MAX_SESSIONS.min(limits.shared_rows)),
            credentials: Shares::new("logins, login codes and API keys", MAX_CREDENTIALS.min(limits.shared_rows)),
            proposals: Shares::new("changes in flight", limits.proposals),
            reads: Shares::new("reads in flight", limits.reads),
            watchers: Shares::new("map watches", MAX_WATCHERS.min(limits.shared_rows)),
            full_maps: Shares::new("full maps in flight", MAX_FULL_MAPS),
            password_checks: Shares::new("password checks", MAX_QUEUED),
            backup_queries: Shares::new("queries of backup targets", MAX_QUERIES),
            connections: Shares::new("connections", limits.connections),
        }
    }

    /// Names the holders that have recently caused a refusal.
    pub(super) fn findings(&self, now: Instant) -> Vec<Finding> {
        let refusing =
            [&self.sessions, &self.credentials, &self.proposals, &self.reads, &self.watchers, &self.password_checks];
        let mut found: Vec<_> = refusing.iter().flat_map(|shares| shares.findings(Severity::Warning, now)).collect();
        // A connection beyond the share is served, as long as no other needs its place.
        found.extend(self.connections.findings(Severity::Info, now));
        found
    }
}

impl Shares {
    fn new(what: &'static str, capacity: usize) -> Self {
        Self { what, capacity, usage: Arc::default() }
    }

    pub(super) const fn capacity(&self) -> usize {
        self.capacity
    }

    /// Takes an entry of the holder's share. A refusal is retryable, and becomes a finding.
    pub(super) fn take(&self, holder: Option<&Holder>) -> Result<Permit, Status> {
        let Some(holder) = holder else { return Ok(Permit::default()) };
        let mut usage = lock(&self.usage);
        let held = usage.held.get(holder).copied().unwrap_or(0);
        let unreserved = usage.unreserved;
        let Some(why) = self.refusal(holder, held, unreserved) else { return Ok(self.grant(&mut usage, holder)) };
        let largest = || usage.held.iter().filter(|(other, _)| !other.is_reserved()).max_by_key(|(_, held)| **held);
        let cause = if held >= self.share() { Some((holder, &held)) } else { largest() };
        if let Some((holder, held)) = cause.map(|(holder, held)| (holder.clone(), *held)) {
            usage.record_refusal(&holder, held);
        }
        Err(grpc_error_status::overloaded(format!("{why}; retry later"), RETRY_MS))
    }

    /// Like [`take`](Self::take), for a table so small that ordinary callers wait for their turn.
    pub(super) fn try_take(&self, holder: Option<&Holder>) -> Option<Permit> {
        let Some(holder) = holder else { return Some(Permit::default()) };
        let mut usage = lock(&self.usage);
        let held = usage.held.get(holder).copied().unwrap_or(0);
        self.refusal(holder, held, usage.unreserved).is_none().then(|| self.grant(&mut usage, holder))
    }

    /// Applies the rule to a table of the replicated state, in which `holder` has `held` of `total` rows. Returns why
    /// it gets no further one.
    pub(super) fn check_rows(&self, holder: &Holder, held: usize, total: usize) -> Result<(), String> {
        if held >= self.share() {
            lock(&self.usage).record_refusal(holder, held);
        }
        self.refusal(holder, held, total).map_or(Ok(()), Err)
    }

    fn share(&self) -> usize {
        self.capacity.div_ceil(4)
    }

    fn refusal(&self, holder: &Holder, held: usize, unreserved: usize) -> Option<String> {
        if held >= self.share() {
            Some(format!("{} {}", holder.name, self.describe(held)))
        } else if !holder.is_reserved() && unreserved >= self.capacity - self.capacity / 4 {
            Some(format!("the remaining {} are reserved for administrators and components", self.what))
        } else {
            None
        }
    }

    fn grant(&self, usage: &mut Usage, holder: &Holder) -> Permit {
        *usage.held.entry(holder.clone()).or_default() += 1;
        usage.unreserved += usize::from(!holder.is_reserved());
        Permit(Some((Arc::clone(&self.usage), holder.clone())))
    }

    fn describe(&self, held: usize) -> String {
        format!("has reached its share of the {} ({held} of {})", self.what, self.capacity)
    }

    fn findings(&self, severity: Severity, now: Instant) -> Vec<Finding> {
        let usage = lock(&self.usage);
        let recent = usage.refusals.iter().filter(|(_, (at, _))| now.saturating_duration_since(*at) < REPORTED_FOR);
        recent
            .map(|(name, (_, held))| {
                Finding::new(Code::ShareReached, severity, Object::caller(name), self.describe(*held))
            })
            .collect()
    }
}

impl Permit {
    pub(super) fn holder(&self) -> Option<&Holder> {
        self.0.as_ref().map(|(_, holder)| holder)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let Some((usage, holder)) = &self.0 else { return };
        let mut usage = lock(usage);
        usage.unreserved -= usize::from(!holder.is_reserved());
        match usage.held.get_mut(holder) {
            Some(held) if *held > 1 => *held -= 1,
            Some(_) | None => drop(usage.held.remove(holder)),
        }
    }
}

impl Usage {
    fn record_refusal(&mut self, holder: &Holder, held: usize) {
        self.refusals.retain(|name, (at, _)| *name != holder.name && at.elapsed() < REPORTED_FOR);
        if holder.class != HolderClass::Unauthenticated && self.refusals.len() < MAX_REPORTED {
            self.refusals.insert(Arc::clone(&holder.name), (Instant::now(), held));
        }
    }
}

fn lock(usage: &Mutex<Usage>) -> MutexGuard<'_, Usage> {
    usage.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holder(name: &str, class: HolderClass) -> Holder {
        Holder { name: name.into(), class }
    }

    fn take_all(shares: &Shares, holder: &Holder) -> Vec<Permit> {
        std::iter::from_fn(|| shares.take(Some(holder)).ok()).take(1_000).collect()
    }

    fn named(shares: &Shares, now: Instant) -> Vec<String> {
        shares.findings(Severity::Warning, now).into_iter().map(|finding| finding.object.name).collect()
    }

    #[test]
    fn a_holder_gets_a_quarter_and_the_last_quarter_is_reserved() {
        let shares = Shares::new("things", 16);
        let began = Instant::now();
        let users = ["a", "b", "c", "d"].map(|name| holder(name, HolderClass::Ordinary));
        let permits = users.each_ref().map(|user| take_all(&shares, user));
        assert_eq!(permits.each_ref().map(Vec::len), [4, 4, 4, 0]);
        assert_eq!(named(&shares, began), ["a", "b", "c"], "d is refused because of the others");
        assert_eq!(take_all(&shares, &holder("admin", HolderClass::Reserved)).len(), 4);
        assert!(shares.take(None).is_ok() && shares.try_take(Some(&users[3])).is_none());
        assert_eq!(named(&shares, Instant::now() + REPORTED_FOR), [""; 0]);
        drop(permits);
        assert_eq!(take_all(&shares, &users[3]).len(), 4);
        let usage = lock(&shares.usage);
        assert_eq!((usage.held.len(), usage.unreserved), (0, 0));
    }

    #[test]
    fn an_unauthenticated_caller_is_limited_but_causes_no_finding() {
        let shares = Shares::new("things", 16);
        let began = Instant::now();
        assert_eq!(take_all(&shares, &Holder::address("192.0.2.1")).len(), 4);
        assert_eq!(named(&shares, began), [""; 0]);
    }

    #[test]
    fn rows_of_the_state_follow_the_same_rule() {
        let shares = Shares::new("things", 16);
        let admits = |class, held, total| shares.check_rows(&holder("a", class), held, total).is_ok();
        assert!(admits(HolderClass::Ordinary, 3, 11) && admits(HolderClass::Reserved, 3, 15));
        assert!(!admits(HolderClass::Ordinary, 0, 12) && !admits(HolderClass::Reserved, 4, 4));
    }
}
