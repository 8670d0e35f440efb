//! What `status` says about IO without a leader. The servers know about their grace (safety rule S41), and the clients
//! know whether their requests wait.

use std::time::Duration;

use futures::future::join_all;
use pflex_common::{display::format_duration, net::TlsContext};
use pflex_proto::{
    health::{Code, Severity},
    pb::{ClusterStatus, ComponentKind, Contact, Directory, Outage, Reason, SdsStats},
};

use crate::{
    client_io::ClientIo,
    probe::{self, ProbeResult},
};

/// Each server knows whether a majority attests, so a few stand for all.
const MAX_ASKED: usize = 32;
const TIMEOUT: Duration = Duration::from_secs(1);
/// With less of the grace left, the finding is critical.
const CRITICAL_BELOW: Duration = Duration::from_secs(30 * 60);
/// Further clients are counted.
const MAX_NAMED: usize = 8;

/// Whom to ask.
#[derive(Debug, Default)]
pub struct Contacts {
    /// The servers.
    pub servers: Vec<Contact>,
    /// Whether they served before the outage, so that a missing answer is a fault.
    pub were_active: bool,
    /// The clients that may be doing IO. If absent, a server is asked for them.
    pub clients: Option<Vec<Contact>>,
}

impl From<&ClusterStatus> for Contacts {
    fn from(status: &ClusterStatus) -> Self {
        let all = || status.components.iter().filter(|it| it.kind() == ComponentKind::Sds);
        // A leader that is cut off from the servers sees none as active.
        let were_active = all().any(|it| it.status == "ACTIVE");
        let servers = all().filter(|it| it.status == "ACTIVE" || !were_active);
        let servers = servers.filter_map(|it| {
            Some(Contact { id: it.id, name: it.name.clone(), management: it.addresses.as_ref()?.management.clone() })
        });
        Self { servers: servers.collect(), were_active, clients: None }
    }
}

impl From<Directory> for Contacts {
    fn from(directory: Directory) -> Self {
        Self { servers: directory.servers, were_active: true, clients: Some(directory.clients) }
    }
}

/// Returns the finding about the grace and then those of the clients, if most servers that answer hear no leader.
pub async fn findings(contacts: Contacts, tls: &TlsContext) -> Vec<Reason> {
    let servers = &contacts.servers[..contacts.servers.len().min(MAX_ASKED)];
    let ask_servers = join_all(Vec::from_iter(servers.iter().map(|server| stats_of(server, tls))));
    let (stats, mut io) = tokio::join!(ask_servers, ask_clients(contacts.clients.as_deref(), tls));
    if io.is_none() {
        let directory = stats.iter().flatten().find_map(|stats| stats.directory.as_ref());
        io = ask_clients(directory.map(|it| &it.clients[..]), tls).await;
    }
    let mut answers = Vec::new();
    let mut silent = Vec::new();
    for (server, stats) in servers.iter().zip(stats) {
        match stats {
            Some(stats) => answers.push((server.name.as_str(), stats.outage)),
            None => silent.extend(contacts.were_active.then_some(server.name.as_str())),
        }
    }
    let Some(finding) = judge(&answers, &silent, io.as_ref()) else { return Vec::new() };
    // Once IO has stopped, every client would repeat that.
    let io = io.filter(|_| finding.known_code() == Some(Code::IoOnGrace));
    let blocked = io.into_iter().flat_map(|io| io.blocked).take(MAX_NAMED);
    std::iter::once(finding).chain(blocked.map(|(_, finding)| finding)).collect()
}

/// Adds the [`findings`] to a status, in place of earlier ones and of an MDM's guess.
pub fn add_to(status: &mut ClusterStatus, findings: Vec<Reason>) {
    const REPLACED: [Code; 5] = [Code::IoOnGrace, Code::IoStopping, Code::IoStopped, Code::IoUnknown, Code::IoBlocked];
    if !findings.is_empty() {
        status.reasons.retain(|reason| !reason.known_code().is_some_and(|code| REPLACED.contains(&code)));
        status.add_reasons(findings);
    }
}

async fn stats_of(server: &Contact, tls: &TlsContext) -> Option<SdsStats> {
    let probe = probe::server(server.management.parse().ok()?, TIMEOUT, tls);
    match tokio::time::timeout(TIMEOUT, probe).await.ok()? {
        ProbeResult::Serving(stats) => Some(stats),
        ProbeResult::Refused | ProbeResult::Unresponsive | ProbeResult::Unreachable => None,
    }
}

async fn ask_clients(clients: Option<&[Contact]>, tls: &TlsContext) -> Option<ClientIo> {
    Some(ClientIo::ask(clients?, TIMEOUT, tls).await)
}

fn judge(answers: &[(&str, Option<Outage>)], silent: &[&str], io: Option<&ClientIo>) -> Option<Reason> {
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
            let is_blocked = io.is_some_and(|io| !io.blocked.is_empty());
            let is_urgent = is_blocked || !missing.is_empty() || Duration::from_millis(left_ms) < CRITICAL_BELOW;
            let without =
                if missing.is_empty() { String::new() } else { format!(", without {}", missing.join(" and ")) };
            let cause =
                format!("{since}, and serve on the grace for another {}{without}; {}", whole(left_ms), describe(io));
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

fn describe(io: Option<&ClientIo>) -> String {
    let Some(io) = io else { return "it is unknown whether the clients' IO continues".to_owned() };
    let blocked = Vec::from_iter(io.blocked.iter().map(|(name, _)| name.clone()));
    let blocked = listed(&blocked).map(|names| format!("IO is blocked on {names}"));
    let unknown = listed(&io.unknown).map(|names| format!("it is unknown whether IO continues on {names}"));
    let statements = Vec::from_iter(blocked.into_iter().chain(unknown));
    if statements.is_empty() { "no client's IO waits".to_owned() } else { statements.join(", and ") }
}

fn listed(names: &[String]) -> Option<String> {
    let first = names.chunks(MAX_NAMED).next()?.join(", ");
    let more = names.len().saturating_sub(MAX_NAMED);
    Some(if more == 0 { first } else { format!("{first} and {more} more") })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVING: Outage = Outage { for_ms: 90_000, grace_left_ms: 9_000_000, attested: true };

    #[test]
    fn the_finding_follows_the_servers_that_use_the_grace() {
        let judged = |servers: &[(bool, u64)]| {
            let outage = |&(attested, minutes): &(bool, u64)| {
                ("a", Some(Outage { for_ms: 90_000, grace_left_ms: minutes * 60_000, attested }))
            };
            let finding = judge(&Vec::from_iter(servers.iter().map(outage)), &[], None);
            finding.map(|it| (it.known_code().unwrap(), it.level()))
        };
        let one_of_two = [("a", None), ("b", Some(Outage::default()))];
        assert_eq!(judge(&one_of_two, &[], None), None, "one server may be cut off from a quorum");
        assert_eq!(judged(&[(true, 60), (true, 61)]), Some((Code::IoOnGrace, Severity::Warning)));
        assert_eq!(judged(&[(true, 60), (false, 60)]), Some((Code::IoOnGrace, Severity::Critical)));
        let with_a_dead_server = judge(&[("a", Some(SERVING))], &["b"], None).unwrap();
        assert!(with_a_dead_server.level() == Severity::Critical && with_a_dead_server.cause.contains("without b (no"));
        assert_eq!(judged(&[(true, 29)]), Some((Code::IoOnGrace, Severity::Critical)));
        assert_eq!(judged(&[(true, 0)]), Some((Code::IoStopped, Severity::Critical)));
        assert_eq!(judged(&[(false, 60)]), Some((Code::IoStopped, Severity::Critical)));
    }

    #[test]
    fn only_the_clients_say_that_io_continues() {
        let says = |io: Option<ClientIo>, severity, words| {
            let finding = judge(&[("a", Some(SERVING))], &[], io.as_ref()).unwrap();
            assert!(finding.level() == severity && finding.cause.ends_with(words), "{finding:?}");
        };
        says(None, Severity::Warning, "unknown whether the clients' IO continues");
        says(Some(ClientIo::default()), Severity::Warning, "no client's IO waits");
        let unknown = Vec::from_iter((1..=10).map(|number| format!("c{number}")));
        says(Some(ClientIo { unknown, ..ClientIo::default() }), Severity::Warning, "c7, c8 and 2 more");
        let blocked = vec![("c1".to_owned(), Reason::default())];
        says(Some(ClientIo { blocked, ..ClientIo::default() }), Severity::Critical, "IO is blocked on c1");
    }
}
