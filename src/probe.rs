//! Probes an SDS or SDC directly at its management port.
//!
//! The MDM knows only the incarnation that last sent a heartbeat, and takes up to 3 s to detect a crash. A probe has no
//! such delay: only this process can hold the port, and it serves statistics only after registering, so a reply proves
//! that the MDM knows this incarnation.

use std::{io, time::Duration};

use pflex_common::net::{Endpoint, TlsContext};
use pflex_proto::pb::{
    Addresses, SdcStats, SdcStatsRequest, SdsStats, SdsStatsRequest, sdc_management_client::SdcManagementClient,
    sds_management_client::SdsManagementClient,
};
use tokio::net::TcpStream;
use tonic::{Response, Status};

/// The outcome of a probe.
#[derive(Debug)]
pub(crate) enum Answer<T> {
    /// The process serves; holds its statistics.
    Serves(T),
    /// The connection was refused: the process is dead.
    Nobody,
    /// The port is open but gave no timely result: the process is starting, stopping, frozen or overloaded.
    Silent,
    /// The host is unreachable from here, which proves nothing: management may be on another network.
    Unreachable,
}

/// Probes a storage server.
pub(crate) async fn server(endpoint: Endpoint, limit: Duration, tls: &TlsContext) -> Answer<SdsStats> {
    let channel = endpoint.channel(tls);
    let call = async move { SdsManagementClient::new(channel).stats(SdsStatsRequest {}).await };
    ask(&endpoint, limit, call).await
}

/// Probes a storage client.
pub(crate) async fn client(endpoint: Endpoint, limit: Duration, tls: &TlsContext) -> Answer<SdcStats> {
    let channel = endpoint.channel(tls);
    let call = async move { SdcManagementClient::new(channel).stats(SdcStatsRequest {}).await };
    ask(&endpoint, limit, call).await
}

/// Timeout for each process of a table; they are probed concurrently.
const TABLE_LIMIT: Duration = Duration::from_secs(2);

/// Probes the component `who` (`sds sds1`) for a table. A failure is reported on stderr and returns `None`, so that the
/// other rows are still shown.
pub(crate) async fn for_table<'a, T, A: Future<Output = Answer<T>>>(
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
    match probe(endpoint, TABLE_LIMIT, tls).await {
        Answer::Serves(stats) => return Some(stats),
        Answer::Nobody => eprintln!("{who} is down: its management port {management} refuses connections"),
        Answer::Silent | Answer::Unreachable => eprintln!("{who}: no answer from its management port {management}"),
    }
    None
}

/// Makes a plain TCP connection before the call, because a gRPC error does not distinguish a refusal from a packet
/// filter.
async fn ask<T>(
    endpoint: &Endpoint,
    limit: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Answer<T> {
    match tokio::time::timeout(limit, TcpStream::connect(endpoint.to_string())).await {
        Ok(Ok(_listens)) => {}
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => return Answer::Nobody,
        Ok(Err(_)) | Err(_) => return Answer::Unreachable,
    }
    match tokio::time::timeout(limit, call).await {
        Ok(Ok(answer)) => Answer::Serves(answer.into_inner()),
        Ok(Err(_)) | Err(_) => Answer::Silent,
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    const LIMIT: Duration = Duration::from_millis(100);

    #[tokio::test]
    async fn a_dead_process_is_told_from_one_that_does_not_answer() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = Endpoint::new("127.0.0.1", listener.local_addr().unwrap().port());
        assert!(matches!(server(endpoint.clone(), LIMIT, &TlsContext::plaintext()).await, Answer::Silent));
        assert!(matches!(client(endpoint.clone(), LIMIT, &TlsContext::plaintext()).await, Answer::Silent));
        drop(listener);
        assert!(matches!(server(endpoint, LIMIT, &TlsContext::plaintext()).await, Answer::Nobody));
    }

    #[tokio::test]
    async fn a_name_that_leads_nowhere_proves_nothing() {
        let endpoint = Endpoint::new("nowhere.invalid", 9);
        assert!(matches!(
            server(endpoint, Duration::from_secs(5), &TlsContext::plaintext()).await,
            Answer::Unreachable
        ));
    }
}
