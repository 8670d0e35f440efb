//! Asks the clients whether their IO waits. Without a leader, no MDM receives their reports.

use std::time::Duration;

use futures::future::join_all;
use pflex_common::{display::format_duration, net::TlsContext};
use pflex_proto::{
    health::{Code, Severity},
    pb::{Contact, Reason, SdcStats},
};

use crate::probe::{self, ProbeResult};

/// Each takes two of the caller's open files. The IO of further clients is unknown.
const MAX_ASKED: usize = 256;

/// What the clients say about their IO.
#[derive(Debug, Default)]
pub struct ClientIo {
    /// The clients whose requests wait, each with its finding.
    pub blocked: Vec<(String, Reason)>,
    /// The clients that did not answer, or whose release does not say.
    pub unknown: Vec<String>,
}

impl ClientIo {
    /// Asks all `clients` at once, each for at most `timeout`.
    pub async fn ask(clients: &[Contact], timeout: Duration, tls: &TlsContext) -> Self {
        let stats_of = async |client: &Contact| {
            let probe = probe::client(client.management.parse().ok()?, timeout, tls);
            match tokio::time::timeout(timeout, probe).await.ok()? {
                // A loopback address may lead to another client.
                ProbeResult::Serving(stats) => Some(stats).filter(|stats| stats.sdc_id == client.id),
                ProbeResult::Refused | ProbeResult::Unresponsive | ProbeResult::Unreachable => None,
            }
        };
        let mut answers = join_all(Vec::from_iter(clients.iter().take(MAX_ASKED).map(stats_of))).await.into_iter();
        let mut io = Self::default();
        for client in clients {
            io.add(&client.name, answers.next().flatten());
        }
        io
    }

    fn add(&mut self, name: &str, stats: Option<SdcStats>) {
        // Only the releases that report blocked requests have a directory.
        let Some(stats) = stats.filter(|stats| stats.directory.is_some()) else {
            return self.unknown.push(name.to_owned());
        };
        let volumes = stats.volumes.iter().chain(stats.hosts.iter().flat_map(|host| &host.volumes));
        if let Some(oldest) = volumes.filter(|it| it.blocked_ms > 0).max_by_key(|it| it.blocked_ms) {
            let waited = format_duration(Duration::from_secs(oldest.blocked_ms / 1_000));
            let cause = format!("a request to volume {} has waited for {waited}: {}", oldest.name, oldest.blocked_why);
            let finding = Reason::new(Code::IoBlocked, Severity::Critical, format!("sdc {name}"), cause);
            self.blocked.push((name.to_owned(), finding));
        }
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::{Directory, HostStats, VolumeStats};

    use super::*;

    #[test]
    fn silence_and_an_older_release_are_not_taken_for_flowing_io() {
        let volumes = |blocked_ms| vec![VolumeStats { name: "db".into(), blocked_ms, ..Default::default() }];
        let flowing = SdcStats { volumes: volumes(0), directory: Some(Directory::default()), ..Default::default() };
        let hosts = vec![HostStats { volumes: volumes(9_500), ..Default::default() }];
        let mut io = ClientIo::default();
        io.add("flowing", Some(flowing.clone()));
        io.add("silent", None);
        io.add("older", Some(SdcStats { directory: None, ..flowing.clone() }));
        io.add("gateway", Some(SdcStats { hosts, ..flowing }));
        assert_eq!(io.unknown, ["silent", "older"]);
        let [(name, finding)] = &io.blocked[..] else { panic!("{io:?}") };
        assert!(name == "gateway" && finding.cause.contains("volume db has waited for 9 s"), "{finding:?}");
    }
}
