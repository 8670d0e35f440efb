//! Alert rules, evaluated on one poll of the cluster.
//!
//! The MDM judges the cluster, and each of its findings maps to an alert name. The console adds only what it alone
//! observes: certificates, the token audit log, and a cluster that does not answer.

use std::collections::BTreeMap;

use pflex_proto::{
    health::{self, Code},
    pb::Reason,
};

use super::{Alert, Finding, Severity, node_failures};
use crate::{
    cluster::{Certificate, ClusterPoll},
    formatting::duration,
};

macro_rules! rules {
    ($($(#[$doc:meta])* $name:ident = $word:literal,)*) => {
        /// The kind of fault that an alert reports.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub(crate) enum Rule { $($(#[$doc])* $name,)* }

        impl Rule {
            /// Returns the rule's stored and displayed name.
            pub(crate) const fn word(self) -> &'static str {
                match self { $(Self::$name => $word),* }
            }

            pub(crate) fn of(word: &str) -> Option<Self> {
                match word { $($word => Some(Self::$name),)* _ => None }
            }
        }
    };
}

rules! {
    /// No MDM answers the console.
    Silent = "cluster-silent",
    /// The servers hear no MDM leader, and IO continues on their grace or has stopped.
    Grace = "on-grace",
    /// Losing one more MDM would lose quorum.
    Quorum = "quorum-at-risk",
    /// A server sends no heartbeats, or its process has exited.
    Server = "server-down",
    /// A client with mapped volumes is unresponsive.
    Client = "client-down",
    /// Some data can be neither read nor written.
    Unavailable = "unavailable",
    /// Losing one more disk would lose data.
    Redundancy = "no-redundancy",
    Degraded = "degraded",
    Capacity = "capacity",
    /// Writes that need new space are refused.
    NoRoom = "no-room",
    /// Replicas are missing and the rebuild makes no progress.
    Rebuild = "rebuild-stuck",
    /// A coded pool cannot seal, or too slowly for its writers.
    Sealing = "sealing",
    Scrub = "scrub-errors",
    Audit = "audit-chain-broken",
    /// A component's clock differs from the MDM leader's.
    Clock = "clock-off",
    /// A certificate expires soon; peers will then reject its holder.
    Certificate = "certificate-ends",
    /// A snapshot that is due cannot be taken.
    Schedule = "schedule-failing",
    /// Any other health reason reported by the cluster.
    Reason = "cluster-reason",
}

const HOUR_MS: u64 = 3_600_000;
/// How long before a certificate expires an alert is raised: the time needed to get one from an external CA.
const CERTIFICATE_WARNING_MS: u64 = 21 * 24 * HOUR_MS;

/// Evaluates all alert rules on one cluster poll, given the alerts that are `open`.
pub(crate) fn findings(poll: &ClusterPoll, open: &[Alert]) -> Vec<Finding> {
    let mut found = node_failures::alerts(&poll.status.reasons, open);
    if !poll.status.has_codes && !poll.status.members.is_empty() {
        let text = "the MDM leader's release is too old for this console, which may miss faults; upgrade the MDMs";
        found.push(finding(Rule::Reason, "MDM leader", Severity::Warning, text));
    }
    found.extend(check_audit_log(poll));
    found.extend(poll.certificates.known.iter().filter_map(|one| check_certificate(one, poll.taken_at_ms)));
    found
}

/// Turns the MDM's findings into alerts. Those with the same rule and object share one.
pub(crate) fn from_reasons<'a>(reasons: impl IntoIterator<Item = &'a Reason>) -> Vec<Finding> {
    let mut found = BTreeMap::<_, Finding>::new();
    for reason in reasons {
        let Some((rule, severity)) = rule_of(reason) else { continue };
        let object = if rule == Rule::Quorum { "cluster" } else { &reason.object };
        let text = match rule {
            Rule::Server if reason.known_code() != Some(Code::ServerAwaited) => {
                format!("server is {}; {}", reason.cause, reason.remedy)
            }
            Rule::Redundancy => format!("{}: another disk failure would lose data; {}", reason.cause, reason.remedy),
            Rule::Quorum | Rule::Client => format!("{}; {}", reason.cause, reason.remedy),
            _ => reason.why.clone(),
        };
        found
            .entry((rule, object))
            .and_modify(|known| {
                (known.severity, known.text) = (known.severity.max(severity), format!("{}; {text}", known.text))
            })
            .or_insert_with(|| finding(rule, object, severity, &text));
    }
    found.into_values().collect()
}

/// A failure has the severity that `pflex status` gives it. Only space and scrubs alert earlier.
fn rule_of(reason: &Reason) -> Option<(Rule, Severity)> {
    Some(match reason.known_code() {
        _ if reason.planned => return None,
        Some(Code::QuorumAtRisk) => (Rule::Quorum, Severity::Warning),
        Some(Code::NoQuorum) => (Rule::Quorum, Severity::Critical),
        Some(Code::ServerDown | Code::ServerStale | Code::ServerAwaited) => (Rule::Server, Severity::Warning),
        Some(Code::ClientDown) => (Rule::Client, Severity::Warning),
        Some(Code::PgsUnavailable | Code::ShardsUnavailable | Code::WritesBlocked) => {
            (Rule::Unavailable, Severity::Critical)
        }
        Some(Code::PgsLastReplica) => (Rule::Redundancy, Severity::Warning),
        Some(Code::PgsDegraded) => (Rule::Degraded, Severity::Warning),
        Some(Code::PoolFilling) => (Rule::Capacity, Severity::Warning),
        Some(Code::PoolNearlyFull) => (Rule::Capacity, Severity::Critical),
        Some(Code::PoolFull) => (Rule::NoRoom, Severity::Critical),
        Some(Code::RebuildStuck) => (Rule::Rebuild, Severity::Warning),
        Some(Code::ScrubBadBlocks) => (Rule::Scrub, Severity::Warning),
        Some(Code::ScrubErrors | Code::ReplicasDiffer) => (Rule::Scrub, Severity::Critical),
        Some(Code::ClockSkew) => (Rule::Clock, Severity::Warning),
        Some(Code::ScheduleFailing) => (Rule::Schedule, Severity::Warning),
        // It is settled within seconds.
        Some(Code::MdmUnknown) => return None,
        Some(_) | None if reason.level() == health::Severity::Info => return None,
        Some(Code::WritersSlowed | Code::SealingBlocked) => (Rule::Sealing, Severity::parse(&reason.severity)),
        Some(_) | None => (Rule::Reason, Severity::parse(&reason.severity)),
    })
}

/// Warns in the last fifth of a certificate's lifetime (days to years), which timely renewal never reaches, but at most
/// [`CERTIFICATE_WARNING_MS`] before expiry.
fn check_certificate(one: &Certificate, now_ms: u64) -> Option<Finding> {
    let whole_ms = one.until_ms.saturating_sub(one.from_ms);
    let left_ms = one.until_ms.saturating_sub(now_ms);
    let soon_ms = (whole_ms / 5).min(CERTIFICATE_WARNING_MS);
    (left_ms <= soon_ms).then(|| {
        let severity = if left_ms <= soon_ms / 4 { Severity::Critical } else { Severity::Warning };
        let text = match left_ms {
            0 => "TLS certificate has expired, so peers reject it; issue a new one with `pflex cluster certify` or \
                 your own CA"
                .to_owned(),
            _ => {
                // Rounded to hours, so that the alert's text does not change at each poll.
                let left = match left_ms / HOUR_MS {
                    0 => "less than an hour".to_owned(),
                    hours => duration(hours * HOUR_MS),
                };
                format!("TLS certificate expires in {left}; renew it with `pflex cluster certify` or your own CA")
            }
        };
        finding(Rule::Certificate, &one.object, severity, text)
    })
}

fn finding(rule: Rule, object: impl Into<String>, severity: Severity, text: impl Into<String>) -> Finding {
    Finding { rule, object: object.into(), severity, text: text.into() }
}

fn check_audit_log(poll: &ClusterPoll) -> Option<Finding> {
    (poll.audit_broken_at > 0).then(|| {
        let text = format!(
            "the IO token audit log was altered: its hash chain breaks at record {}; see `pflex token audit`",
            poll.audit_broken_at
        );
        finding(Rule::Audit, "token audit", Severity::Critical, text)
    })
}

#[cfg(test)]
mod tests;
