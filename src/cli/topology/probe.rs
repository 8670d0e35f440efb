//! Asks a server or client for its row of a statistics table.

use std::time::Duration;

use pflex_admin::probe::ProbeResult;
use pflex_common::net::{Endpoint, TlsContext};
use pflex_proto::pb::Addresses;

/// Timeout for fetching one process's row of a statistics table; all are queried concurrently.
const TABLE_PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Fetches the statistics of the process `who` (`sds sds1`) for a command's output. A failure is reported on stderr and
/// returns `None`, so that the other rows are still shown.
pub(crate) async fn for_table<'a, T, A: Future<Output = ProbeResult<T>>>(
    who: &str,
    addresses: Option<&Addresses>,
    tls: &'a TlsContext,
    probe: impl FnOnce(Endpoint, Duration, &'a TlsContext) -> A,
) -> Option<T> {
    let management = addresses.map(|addresses| addresses.management.as_str()).unwrap_or_default();
    let Ok(endpoint) = management.parse::<Endpoint>() else {
        eprintln!("{who} has no management port");
        return None;
    };
    match probe(endpoint, TABLE_PROBE_TIMEOUT, tls).await {
        ProbeResult::Serving(stats) => return Some(stats),
        ProbeResult::Refused => eprintln!("{who} is down: its management port {management} refuses connections"),
        ProbeResult::Unresponsive | ProbeResult::Unreachable => {
            eprintln!("{who}: no answer from its management port {management}")
        }
    }
    None
}
