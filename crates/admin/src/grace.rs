//! Asks the servers whether IO continues on their grace (safety rule S41). Without a quorum, only they know.

use std::time::Duration;

use futures::future::join_all;
use pflex_common::{
    display::format_duration,
    net::{Endpoint, TlsContext},
};
use pflex_proto::{
    health::{Code, Severity},
    pb::{ClusterStatus, ComponentKind, Outage, Reason},
};

use crate::probe::{self, ProbeResult};

/// Each server knows whether a majority attests, so a few stand for all.
const MAX_ASKED: usize = 32;
const TIMEOUT: Duration = Duration::from_secs(1);
/// With less of the grace left, the finding is critical.
const CRITICAL_BELOW: Duration = Duration::from_secs(30 * 60);

/// The servers to ask, by their management ports.
#[derive(Debug, Default)]
pub struct Servers {
    /// Each server's name and port.
    pub ports: Vec<(String, Endpoint)>,
    /// Whether they served before the outage, so that a missing answer means blocked IO.
    pub were_active: bool,
}

impl From<&ClusterStatus> for Servers {
    fn from(status: &ClusterStatus) -> Self {
        let servers = status.components.iter().filter(|it| it.kind() == ComponentKind::Sds && it.status == "ACTIVE");
        let ports = servers.filter_map(|it| Some((it.name.clone(), it.addresses.as_ref()?.management.parse().ok()?)));
        Self { ports: ports.collect(), were_active: true }
    }
}

/// Returns what the servers say about their grace, if most of those that answer hear no leader.
pub async fn finding(servers: Servers, tls: &TlsContext) -> Option<Reason> {
    let (names, ports): (Vec<_>, Vec<_>) = servers.ports.into_iter().take(MAX_ASKED).unzip();
    let results = join_all(ports.into_iter().map(|port| probe::server(port, TIMEOUT, tls))).await;
    let (mut answers, mut silent) = (Vec::new(), Vec::new());
    for (name, result) in names.iter().zip(results) {
        if let ProbeResult::Serving(stats) = result {
            answers.push((name.as_str(), stats.outage));
        } else if servers.were_active {
            silent.push(name.as_str());
        }
    }
    judge(&answers, &silent)
}

/// Adds the servers' [`finding`] to a status, in place of an earlier one and of an MDM's guess.
pub fn add_to(status: &mut ClusterStatus, finding: Reason) {
    let is_guess = |code| [Code::IoOnGrace, Code::IoStopping, Code::IoStopped, Code::IoUnknown].contains(&code);
    status.reasons.retain(|reason| !reason.known_code().is_some_and(is_guess));
    status.add_reasons([finding]);
}

fn judge(answers: &[(&str, Option<Outage>)], silent: &[&str]) -> Option<Reason> {
    let outages = Vec::from_iter(answers.iter().filter_map(|(_, outage)| outage.as_ref()));
    if 2 * outages.len() <= answers.len() {
        return None;
    }
    let whole = |ms: u64| format_duration(Duration::from_secs(ms / 1_000));
    let since =
        format!("the servers have heard no MDM leader for {}", whole(outages.iter().map(|it| it.for_ms).min()?));
    let serves = |outage: &Outage| outage.attested && outage.grace_left_ms > 0;
    let (code, severity, cause) = match outages.iter().filter(|it| serves(it)).map(|it| it.grace_left_ms).min() {
        Some(left_ms) => {
            let stopped = answers.iter().filter(|(_, outage)| outage.as_ref().is_some_and(|it| !serves(it)));
            let stopped = stopped.map(|(name, _)| format!("{name} (reaches too few servers)"));
            let missing = Vec::from_iter(silent.iter().map(|name| format!("{name} (no answer)")).chain(stopped));
            let is_urgent = !missing.is_empty() || Duration::from_millis(left_ms) < CRITICAL_BELOW;
            let but = if missing.is_empty() { "" } else { ", but blocks in the placement groups that need " };
            let missing = missing.join(" or ");
            let cause = format!("IO continues on the grace for another {}{but}{missing}: {since}", whole(left_ms));
            (Code::IoOnGrace, if is_urgent { Severity::Critical } else { Severity::Warning }, cause)
        }
        None if outages.iter().all(|it| it.grace_left_ms == 0) => {
            (Code::IoStopped, Severity::Critical, format!("IO stops, because the grace is used up: {since}"))
        }
        None => {
            let cause = format!("IO stops, because no majority of the servers reaches each other: {since}");
            (Code::IoStopped, Severity::Critical, cause)
        }
    };
    Some(Reason::new(code, severity, "mdm".to_owned(), cause))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_finding_follows_the_servers_that_use_the_grace() {
        let judged = |servers: &[(bool, u64)]| {
            let outage = |&(attested, minutes): &(bool, u64)| {
                ("a", Some(Outage { for_ms: 90_000, grace_left_ms: minutes * 60_000, attested }))
            };
            judge(&Vec::from_iter(servers.iter().map(outage)), &[]).map(|it| (it.known_code().unwrap(), it.level()))
        };
        let one_of_two = [("a", None), ("b", Some(Outage::default()))];
        assert_eq!(judge(&one_of_two, &[]), None, "one server may be cut off from a quorum");
        assert_eq!(judged(&[(true, 60), (true, 61)]), Some((Code::IoOnGrace, Severity::Warning)));
        assert_eq!(judged(&[(true, 60), (false, 60)]), Some((Code::IoOnGrace, Severity::Critical)));
        let serving = Outage { for_ms: 90_000, grace_left_ms: 9_000_000, attested: true };
        let with_a_dead_server = judge(&[("a", Some(serving))], &["b"]).unwrap();
        assert!(with_a_dead_server.level() == Severity::Critical && with_a_dead_server.cause.contains("need b (no"));
        assert_eq!(judged(&[(true, 29)]), Some((Code::IoOnGrace, Severity::Critical)));
        assert_eq!(judged(&[(true, 0)]), Some((Code::IoStopped, Severity::Critical)));
        assert_eq!(judged(&[(false, 60)]), Some((Code::IoStopped, Severity::Critical)));
    }
}
