//! Probes an SDS or SDC directly at its management port.
//!
//! The MDM knows only the incarnation that last sent a heartbeat, and takes up to 3 s to detect a crash. A probe has no
//! such delay: only this process can hold the port, and it serves statistics only after registering, so a reply proves
//! that the MDM knows this incarnation.

use std::{io, time::Duration};

use pflex_common::net::{Dial as _, Endpoint, TlsContext};
use pflex_proto::pb::{
    Sdc, SdcStats, SdcStatsRequest, SdsStats, SdsStatsRequest, Volume, sdc_management_client::SdcManagementClient,
    sds_management_client::SdsManagementClient,
};
use tonic::{Response, Status};

/// A client's statistics have latency histograms for each of thousands of volumes, which exceeds gRPC's default limit.
const MAX_CLIENT_STATS_BYTES: usize = 64 << 20;
/// Short, because the answer only spares the caller a longer wait.
const KEY_TIMEOUT: Duration = Duration::from_secs(1);

/// The outcome of contacting a server or client directly at its management port.
#[derive(Debug)]
pub enum ProbeResult<T> {
    /// The probed server or client is serving, and returned these statistics.
    Serving(T),
    /// The probed server or client refused the connection, so its process is not running.
    Refused,
    /// The port is open but gave no timely result: the process is starting, stopping, frozen or overloaded.
    Unresponsive,
    /// The host is unreachable from here, which proves nothing: management may be on another network.
    Unreachable,
}

/// Asks a storage server for its statistics directly, to see whether it is serving.
pub async fn server(endpoint: Endpoint, limit: Duration, tls: &TlsContext) -> ProbeResult<SdsStats> {
    let channel = endpoint.channel(tls);
    let call = async move { SdsManagementClient::new(channel).stats(SdsStatsRequest {}).await };
    probe_endpoint(&endpoint, limit, tls, call).await
}

/// Asks a storage client for its statistics directly, to see whether it is serving.
pub async fn client(endpoint: Endpoint, limit: Duration, tls: &TlsContext) -> ProbeResult<SdcStats> {
    let channel = endpoint.channel(tls);
    let call = async move {
        SdcManagementClient::new(channel)
            .max_decoding_message_size(MAX_CLIENT_STATS_BYTES)
            .stats(SdcStatsRequest {})
            .await
    };
    probe_endpoint(&endpoint, limit, tls, call).await
}

/// Asks why the client cannot unwrap the volume's key. NBD has no error code for that.
pub async fn key_error(sdc: &Sdc, volume: &Volume, tls: &TlsContext) -> Option<String> {
    let addresses = sdc.addresses.as_ref().filter(|_| !volume.wrapped_key.is_empty());
    let endpoint = addresses?.management.parse().ok()?;
    let ProbeResult::Serving(stats) = client(endpoint, KEY_TIMEOUT, tls).await else { return None };
    stats.volumes.into_iter().find(|it| it.volume_id == volume.id && !it.key_error.is_empty()).map(|it| it.key_error)
}

/// Makes a plain TCP connection before the call, because a gRPC error does not distinguish a refusal from a packet
/// filter. Like the call, it may use any network of the host.
async fn probe_endpoint<T>(
    endpoint: &Endpoint,
    limit: Duration,
    tls: &TlsContext,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> ProbeResult<T> {
    match tokio::time::timeout(limit, tls.networks().connect(endpoint, None)).await {
        Ok(Ok(_listens)) => {}
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => return ProbeResult::Refused,
        Ok(Err(_)) | Err(_) => return ProbeResult::Unreachable,
    }
    match tokio::time::timeout(limit, call).await {
        Ok(Ok(answer)) => ProbeResult::Serving(answer.into_inner()),
        Ok(Err(_)) | Err(_) => ProbeResult::Unresponsive,
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    const LIMIT: Duration = Duration::from_millis(100);

    #[tokio::test]
    async fn a_dead_process_is_distinguished_from_an_unresponsive_one() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = Endpoint::new("127.0.0.1", listener.local_addr().unwrap().port());
        assert!(matches!(server(endpoint.clone(), LIMIT, &TlsContext::plaintext()).await, ProbeResult::Unresponsive));
        assert!(matches!(client(endpoint.clone(), LIMIT, &TlsContext::plaintext()).await, ProbeResult::Unresponsive));
        drop(listener);
        assert!(matches!(server(endpoint, LIMIT, &TlsContext::plaintext()).await, ProbeResult::Refused));
    }

    #[tokio::test]
    async fn an_unresolvable_name_is_unreachable_not_dead() {
        let endpoint = Endpoint::new("nowhere.invalid", 9);
        assert!(matches!(
            server(endpoint, Duration::from_secs(5), &TlsContext::plaintext()).await,
            ProbeResult::Unreachable
        ));
    }
}
