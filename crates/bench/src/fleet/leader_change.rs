//! Measures what an MDM leader change costs the fleet: the time until every stream is back, and what the new leader
//! logged.
//!
//! Only MDMs have died, so any server that is declared down is a false positive.

use std::{
    collections::BTreeMap,
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use pflex_common::mdm::MdmClient;
use pflex_proto::pb::{
    ClusterStatus, ClusterStatusRequest, ListEventsRequest, TransferLeaderRequest, WatchRequest,
    cluster_client::ClusterClient, insight_client::InsightClient, map_client::MapClient, watch_reply::Event,
};
use serde_json::{Value, json};

use super::{
    RETRY_POLICY,
    request_and_stream_stats::{Counts, CountsSnapshot, Streams},
};

/// Polling interval during an MDM leader change, and so the resolution of the measured times.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Timeout for all played servers and clients to reconnect after an MDM leader change.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to watch for servers that are wrongly declared down after an MDM leader change: the new leader's grace
/// period is 3 s, and reports follow within a second.
const FAILURE_DETECTION_WAIT: Duration = Duration::from_secs(8);

/// How the MDM leader is replaced.
#[derive(clap::ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LeaderChange {
    /// The leader transfers its leadership.
    Transfer,
    /// The calling script kills the leader when it reads the prompt on stderr.
    Kill,
    /// Likewise, the calling script kills all MDMs, and starts them again.
    Restart,
}

/// Triggers an MDM leader change, waits until all played components have reconnected, and returns the measurements.
pub(super) async fn observe(
    how: LeaderChange,
    client: &MdmClient,
    counts: &Counts,
    streams: &Streams,
) -> anyhow::Result<Value> {
    let before = counts.since(&CountsSnapshot::default());
    let revision = status(client).await?.revision;
    let term = streams.term();
    streams.forget_breaks();
    let requested_at = Instant::now();
    match how {
        LeaderChange::Transfer => transfer(client).await?,
        LeaderChange::Kill => eprintln!("kill the leader"),
        LeaderChange::Restart => eprintln!("restart the MDMs"),
    }
    let mut heartbeats_back = requested_at;
    let mut watches_back = requested_at;
    loop {
        let now = Instant::now();
        let without_heartbeat = streams.count_without_heartbeat_after(term);
        let without_watch = streams.count_without_watch();
        heartbeats_back = if without_heartbeat > 0 { now } else { heartbeats_back };
        watches_back = if without_watch > 0 { now } else { watches_back };
        if without_heartbeat == 0 && without_watch == 0 {
            break;
        }
        anyhow::ensure!(
            now.duration_since(requested_at) < RECONNECT_TIMEOUT,
            "after {RECONNECT_TIMEOUT:?}, {without_heartbeat} servers have no heartbeat stream and {without_watch} map watches are \
                 missing"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let begin = match how {
        LeaderChange::Transfer => requested_at,
        LeaderChange::Kill | LeaderChange::Restart => streams.first_break().unwrap_or(requested_at),
    };
    let ms = |at: Instant| at.saturating_duration_since(begin).as_millis();
    let tries = counts.failures.load(Ordering::Relaxed) - before.failures;
    tokio::time::sleep(FAILURE_DETECTION_WAIT).await;
    let after = status(client).await?;
    let did = counts.since(&before);
    let events = events_after(client, revision).await?;
    Ok(json!({
        "how": format!("{how:?}").to_lowercase(),
        "beats_back_ms": ms(heartbeats_back), "maps_back_ms": ms(watches_back), "tries_in_vain": tries,
        "commands": after.revision - revision, "renewals": did.renewals,
        "full_maps": did.full_maps, "map_updates": did.updates, "map_messages": did.messages,
        "events": events, "servers_not_alive": count_down_servers(client).await?,
        "terms": [term, after.term],
    }))
}

async fn transfer(client: &MdmClient) -> anyhow::Result<()> {
    let call = |connection| async move {
        ClusterClient::new(connection).transfer_leader(TransferLeaderRequest { to: 0 }).await
    };
    client.read(RETRY_POLICY, call).await.context("transfer the leadership").map(drop)
}

async fn status(client: &MdmClient) -> anyhow::Result<ClusterStatus> {
    let call = |connection| async move { ClusterClient::new(connection).status(ClusterStatusRequest::default()).await };
    client.read(RETRY_POLICY, call).await.context("status")
}

/// Counts the findings of the status, by code.
pub(super) async fn findings(client: &MdmClient) -> anyhow::Result<Value> {
    let mut codes: BTreeMap<String, usize> = BTreeMap::new();
    for reason in status(client).await?.reasons {
        *codes.entry(reason.code).or_default() += 1;
    }
    Ok(json!(codes))
}

/// Counts the MDM's audit events after cluster revision `revision`, by kind.
async fn events_after(client: &MdmClient, revision: u64) -> anyhow::Result<BTreeMap<String, usize>> {
    let call = |connection| async move {
        let request = ListEventsRequest { after_revision: revision, limit: 4_096, ..Default::default() };
        InsightClient::new(connection).events(request).await
    };
    let mut kinds = BTreeMap::new();
    for event in client.read(RETRY_POLICY, call).await.context("events")?.events {
        *kinds.entry(event.kind).or_default() += 1;
    }
    Ok(kinds)
}

async fn count_down_servers(client: &MdmClient) -> anyhow::Result<usize> {
    let call = |connection| async move {
        MapClient::new(connection).max_decoding_message_size(1 << 30).watch(WatchRequest::default()).await
    };
    let mut stream = client.read(RETRY_POLICY, call).await.context("the map")?;
    let reply = stream.message().await?.context("the map watch sent no full map")?;
    let Some(Event::Full(map)) = reply.event else { anyhow::bail!("the map watch did not begin with a full map") };
    Ok(map.sds.iter().filter(|sds| !sds.alive).count())
}
