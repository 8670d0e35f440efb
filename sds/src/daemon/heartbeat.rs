//! The heartbeat stream to the MDM leader: one heartbeat a second, answered with log time (safety rules S20, S23).
//!
//! A link may fail in one direction. The leader would then take longer to declare this server down than a silent one,
//! so heartbeats also report missing replies.
//!
//! A link may also drop only large packets. One heartbeat a second is padded beyond the usual MTU, and the leader
//! echoes the padding, so such a link is detected like a dead one.
//!
//! Heartbeats also carry this server's extrapolated log time. After a full outage the MDMs resume from their last log
//! entry, but the data threads' clocks never go back, so new tokens would otherwise arrive already expired.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use pflex_common::{
    clock::{LogTimeFollower, MonotonicTime},
    mdm::{CallTimeouts, LeaderSearch, MdmError},
    net::Endpoint,
};
use pflex_proto::{
    auth::io_token::{KEY_SIZE, Secret},
    grpc_error_status::{self, Reason},
    ids::{DeviceId, KeyId, LogTime, PgId},
    pb::{
        Beat, BeatReply, ComparisonOrder, CopyWithoutRoom, DeviceBeat, EndedPeer, KeysReply, KeysRequest,
        liveness_client::LivenessClient,
    },
    rpc,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tracing::{debug, warn};

use super::Server;
use crate::{
    io_authorization::MAX_STAMP_DELAY,
    worker::{Command, ScrubOrder},
};

/// Interval between the server's heartbeats to the MDM leader.
const INTERVAL: Duration = Duration::from_secs(1);
/// If the MDM has not answered a heartbeat for this long, an extra heartbeat reports the missing reply. Must be below
/// 200 ms, after which TCP sends no new data on a link without acknowledgements.
const REPLY_DUE: Duration = Duration::from_millis(140);
/// Timeout for a heartbeat reply, after which the MDM leader is presumed down.
const REPLY_TIMEOUT: Duration = MAX_STAMP_DELAY;
/// After this long without a reply, a probe checks whether the MDM can be reached at all. A stream through a follower
/// then opens before the leader declares this server down.
const PROBE_AFTER: Duration = Duration::from_millis(1_300);
const PROBE_OPENING_AFTER: Duration = Duration::from_millis(300);
/// Heartbeats are padded beyond an MTU of 1,500 bytes to detect links that drop large packets, as with Ceph's
/// `osd_heartbeat_min_size`.
const PADDING_BYTES: usize = 2_000;
/// Interval between checks whether the data threads have confirmed a newer cluster map. Unmapping a volume waits for
/// that confirmation.
const CONFIRM_POLL: Duration = Duration::from_millis(20);
/// Timeout for fetching the keys that verify IO tokens from the MDM.
const KEYS_TIMEOUT: CallTimeouts = CallTimeouts::within(Duration::from_secs(5));

/// This server's estimate of the MDMs' clock (log time), from the same timestamps that the data threads get. Kept
/// across heartbeat streams and MDM leaders; clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedLogTime(Arc<Mutex<LogTimeFollower>>);

impl SharedLogTime {
    /// Returns the timestamp as it now counts, or `None` if it is from a former leader.
    fn observe(&self, term: u64, log_time: LogTime, at: MonotonicTime) -> Option<LogTime> {
        let mut follower = self.follower();
        follower.observe(term, log_time, at);
        follower.newest().filter(|(_, arrived)| *arrived == at).map(|(stamp, _)| stamp)
    }

    /// Returns this server's estimate of the MDMs' clock, to report in a heartbeat; 0 before the first timestamp from
    /// an MDM leader.
    pub(super) fn now_ms(&self, now: MonotonicTime) -> u64 {
        self.follower().now(now).map_or(0, LogTime::get)
    }

    /// Returns the age of the newest timestamp from an MDM leader, or `None` before the first.
    pub(super) fn age(&self, now: MonotonicTime) -> Option<Duration> {
        self.follower().newest().map(|(_, at)| now.since(at))
    }

    fn follower(&self) -> MutexGuard<'_, LogTimeFollower> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Sends heartbeats to the MDM leader until the server exits or announces its shutdown.
pub(super) async fn run(server: Arc<Server>) {
    let leaving = server.stopping.clone();
    leaving.run_until_cancelled_owned(stream_with_retry(server)).await;
}

async fn stream_with_retry(server: Arc<Server>) {
    let mut keys = Vec::new();
    let mut search = LeaderSearch::for_stream(&server.client);
    loop {
        let (endpoint, connection) = server.client.leader_guess();
        let on_reply = || search.record_success(&endpoint);
        let Err(error) = run_stream(&server, &endpoint, connection, &mut keys, on_reply).await else { continue };
        debug!(%endpoint, error = error.message(), "heartbeat stream to the MDM ended");
        if grpc_error_status::reason(&error) == Some(Reason::StaleEpoch) && is_superseded(&server).await {
            server.takeover.declare(error.message().to_owned());
            return;
        }
        tokio::time::sleep(search.record_failure(&endpoint, &error)).await;
    }
}

/// Confirms that another process has registered as this server, by a linearizable read of the token keys, which only
/// the registered process may fetch. A rejected heartbeat is no proof: the MDM answers it from applied state, which
/// right after an election may lack this process's registration.
async fn is_superseded(server: &Server) -> bool {
    matches!(keys(server).await, Err(error) if error.reason() == Some(Reason::NotAllowed))
}

/// Returns `Ok` if a follower has relayed the stream, and the leader may be reachable again.
async fn run_stream(
    server: &Arc<Server>,
    mdm: &Endpoint,
    connection: pflex_common::mdm::Connection,
    keys: &mut Vec<u32>,
    mut on_reply: impl FnMut(),
) -> Result<(), Status> {
    let mut client = LivenessClient::new(connection.clone());
    let (heartbeats, queue) = mpsc::channel(4);
    let answered = Arc::new(LastAnswered(AtomicU64::new(now_ms())));
    let unreachable = server.client.unreachable_members();
    let mut last = MonotonicTime::now();
    // Name this server in the request that opens the stream. That request is sent on its own, so the MDM leader learns
    // of the server even if no heartbeat gets through.
    let mut request = tonic::Request::new(ReceiverStream::new(queue));
    request.metadata_mut().insert(grpc_error_status::SDS_ID, server.id.0.into());
    let opened = await_reply(server, mdm, PROBE_OPENING_AFTER, client.beats(request)).await?;
    let is_relayed = opened.metadata().contains_key(grpc_error_status::RELAYED);
    let mut replies = opened.into_inner();
    let _stops_with_us =
        StopOnDrop(tokio::spawn(send_heartbeats(Arc::clone(server), heartbeats, Arc::clone(&answered))));
    server.leader.send_replace(Some(connection));
    while let Some(reply) = await_reply(server, mdm, PROBE_AFTER, replies.message()).await? {
        let terms = reply.grace.as_ref().map(Into::into).unwrap_or_default();
        let BeatReply { log_time_ms, term, newest_key_id, key_ids, scrubs, convert_device_ids, beat_sent_ms, .. } =
            reply;
        let at = MonotonicTime::now();
        if max_stamp_age(at, std::mem::replace(&mut last, at), beat_sent_ms) > MAX_STAMP_DELAY {
            return Err(Status::deadline_exceeded(
                "the heartbeat reply is too old: this process was paused or the network is slow",
            ));
        }
        on_reply();
        answered.record(beat_sent_ms);
        if let Some(stamp) = server.log_time.observe(term, LogTime(log_time_ms), at) {
            server.grace.attester().observe(stamp, terms);
        }
        for device in server.devices().iter() {
            // If the data thread's queue is full, dropping this timestamp is harmless; the next one replaces it.
            device.try_send(Command::LogTime { term, log_time: LogTime(log_time_ms), at });
            let order = scrubs.iter().find(|order| order.device_id == device.own.device.0);
            let order = order.map(|order| ScrubOrder { pass: order.pass, bytes_per_second: order.bytes_per_second });
            device.try_send(Command::Scrub(order));
            let is_own = |order: &&ComparisonOrder| {
                (order.device_id, order.incarnation) == (device.own.device.0, device.own.incarnation.0)
            };
            let order = reply.comparisons.iter().find(is_own).cloned().unwrap_or_default();
            device.try_send(Command::Compare(Box::new(order)));
            if convert_device_ids.contains(&device.own.device.0) {
                device.try_send(Command::Convert);
            }
        }
        // Also refetch the token keys if a data thread's full queue dropped them: the MDM signs with a new key only
        // once all threads have it (safety rule S21).
        if (*keys != key_ids || server.newest_key() < newest_key_id) && fetch_keys(server).await {
            *keys = key_ids;
        }
        if is_relayed && server.client.unreachable_members() != unreachable {
            return Ok(());
        }
    }
    Err(Status::unavailable("the MDM closed the heartbeat stream"))
}

async fn await_reply<T>(
    server: &Server,
    mdm: &Endpoint,
    probe_after: Duration,
    reply: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    tokio::select! {
        biased;
        reply = tokio::time::timeout(REPLY_TIMEOUT, reply) => {
            reply.map_err(|_| Status::deadline_exceeded("the MDM leader did not respond in time"))?
        }
        error = server.client.until_unreachable(mdm, probe_after) => Err(error),
    }
}

/// Returns the maximum age of an MDM timestamp received at `now`. Token revocation relies on this bound, since a
/// process pause or the network can delay a timestamp. A timestamp is newer than the heartbeat that it answers; older
/// MDMs do not identify that heartbeat, so the time since the previous reply (`before`) is used.
fn max_stamp_age(now: MonotonicTime, before: MonotonicTime, beat_sent_ms: u64) -> Duration {
    match beat_sent_ms {
        0 => now.since(before),
        sent => now.since(MonotonicTime::from_start(Duration::from_millis(sent))),
    }
}

/// Returns the milliseconds since boot, as sent in heartbeats.
fn now_ms() -> u64 {
    u64::try_from(MonotonicTime::now().since_boot().as_millis()).unwrap_or(0)
}

/// Send time of the newest answered heartbeat; initially the start of the stream.
struct LastAnswered(AtomicU64);

impl LastAnswered {
    /// Records the MDM's reply to a heartbeat. Older MDMs do not identify the heartbeat, so their reply covers all sent
    /// so far.
    fn record(&self, beat_sent_ms: u64) {
        let sent = if beat_sent_ms == 0 { now_ms() } else { beat_sent_ms };
        self.0.fetch_max(sent, Ordering::Relaxed);
    }

    /// Returns whether the heartbeat sent at `sent_ms` is still unanswered.
    fn is_unanswered(&self, sent_ms: u64) -> bool {
        self.0.load(Ordering::Relaxed) < sent_ms
    }

    /// Returns the time since the last answered heartbeat was sent, or 0 if the one sent at `before` was answered.
    fn unanswered_ms(&self, before: u64, now: u64) -> u64 {
        if self.is_unanswered(before) { now.saturating_sub(self.0.load(Ordering::Relaxed)) } else { 0 }
    }
}

/// Sends a heartbeat every second, and immediately when a revocation is newly confirmed or a device or a link fails,
/// since PGs wait for that report. Sends one extra when a reply is overdue.
async fn send_heartbeats(server: Arc<Server>, heartbeats: mpsc::Sender<Beat>, answered: Arc<LastAnswered>) {
    let mut before = 0;
    let mut complained = false;
    let mut next_padded_ms = 0;
    let mut trouble = server.links.trouble();
    loop {
        trouble.mark_unchanged();
        let confirmed = server.confirmed_revision();
        let down = server.down_devices();
        let ended_peers = server.ended_peers();
        let sent_ms = now_ms();
        // Only the regular heartbeats are padded. The extra ones, which confirm cluster map changes up to fifty times a
        // second, stay small.
        let mut padding = Vec::new();
        if sent_ms >= next_padded_ms {
            padding.resize(PADDING_BYTES, 0);
            next_padded_ms = sent_ms + INTERVAL.as_millis() as u64;
        }
        let heartbeat = Beat {
            sds_id: server.id.0,
            process_id: server.process.as_bytes().to_vec(),
            applied_revision: confirmed.0,
            devices: server.devices().iter().map(device_heartbeat).collect(),
            unreachable_sds_ids: Vec::new(),
            log_time_ms: server.log_time.now_ms(MonotonicTime::now()),
            newest_key_id: server.newest_key(),
            sent_ms,
            unanswered_ms: answered.unanswered_ms(before, sent_ms),
            padding,
            links: server.link_reports(),
            attestation: Some(server.grace.attester().attestation().unwrap_or_default().into()),
            ended_peers: ended_peers.clone(),
        };
        before = sent_ms;
        if heartbeats.send(heartbeat).await.is_err() {
            return;
        }
        let due = tokio::time::sleep(INTERVAL);
        tokio::pin!(due);
        loop {
            tokio::select! {
                () = &mut due => {
                    complained = false;
                    break;
                }
                () = tokio::time::sleep(CONFIRM_POLL) => {
                    let has_news = server.down_devices() != down || trouble.has_changed().unwrap_or(false);
                    let has_news = has_news || server.ended_peers().iter().any(|peer| !ended_peers.contains(peer));
                    if has_news || server.confirmed_revision() > confirmed {
                        break;
                    }
                    let overdue = u128::from(now_ms().saturating_sub(sent_ms)) >= REPLY_DUE.as_millis();
                    if overdue && !complained && answered.is_unanswered(sent_ms) {
                        complained = true;
                        break;
                    }
                }
            }
        }
    }
}

fn device_heartbeat(device: &crate::worker::DeviceHandle) -> DeviceBeat {
    let now = MonotonicTime::now();
    let down = device.counters.failure_reason(now);
    let (disk_ios, disk_us) = device.counters.meter.completed();
    DeviceBeat {
        device_id: device.own.device.0,
        incarnation: device.own.incarnation.0,
        completed_ios: device.counters.progress(),
        waiting: device.counters.is_io_waiting(now),
        failed: down.is_some(),
        // For a device that has not failed, any problem that impairs it.
        why: down.or_else(|| device.counters.warning()).unwrap_or_default(),
        resync_left_bytes: device.counters.resync_left_bytes.load(Ordering::Relaxed),
        resync_sent_bytes: device.counters.resync_sent_bytes.load(Ordering::Relaxed),
        disk_ios,
        disk_us,
        crawling_ms: device.counters.meter.crawling_for(now).as_millis() as u64,
        // Load the scrub pass number before that pass's counters.
        scrub_pass: device.counters.scrub_pass.load(Ordering::Acquire),
        scrub_done: device.counters.scrub_done.load(Ordering::Relaxed),
        scrubbed_chunks: device.counters.scrubbed_chunks.load(Ordering::Relaxed),
        scrub_left_chunks: device.counters.scrub_left_chunks.load(Ordering::Relaxed),
        scrub_bad_blocks: device.counters.scrub_bad_blocks.load(Ordering::Relaxed),
        scrub_mismatches: device.counters.scrub_mismatches.load(Ordering::Relaxed),
        scrub_pass_bad_blocks: device.counters.scrub_pass_bad_blocks.load(Ordering::Relaxed),
        scrub_pass_mismatches: device.counters.scrub_pass_mismatches.load(Ordering::Relaxed),
        repaired_blocks: device.counters.repaired_blocks.load(Ordering::Relaxed),
        unreadable_blocks: device.counters.unreadable_blocks.load(Ordering::Relaxed),
        journal_groups: device.counters.durable_batches.load(Ordering::Relaxed),
        free_bytes: device.counters.free_bytes.load(Ordering::Relaxed),
        room_bytes: device.counters.usable_bytes.load(Ordering::Relaxed),
        used_bytes: Some(device.counters.used_bytes.load(Ordering::Relaxed)),
        unreadable_chunks: device.counters.unreadable_chunks.load(Ordering::Relaxed),
        metadata: Some(device.counters.metadata.report()),
        coded_pgs: device.counters.erasure.pgs().clone(),
        comparisons: device.counters.comparisons().clone(),
        no_room: {
            let blocked_resync =
                |(pg, device): (PgId, DeviceId)| CopyWithoutRoom { pg: Some(pg.into()), device_id: device.0 };
            device.counters.blocked_resyncs().into_iter().map(blocked_resync).collect()
        },
    }
}

async fn keys(server: &Server) -> Result<KeysReply, MdmError> {
    let request = KeysRequest { sds_id: server.id.0, process_id: server.process.as_bytes().to_vec() };
    server.client.call(KEYS_TIMEOUT, rpc::Tokens::keys, &request).await
}

/// Fetches the token secrets and offers them to every data thread. Returns whether any were fetched.
pub(super) async fn fetch_keys(server: &Arc<Server>) -> bool {
    let keys = match keys(server).await {
        Ok(reply) => reply.keys,
        Err(error) => {
            warn!(%error, "cannot fetch the IO token verification keys from the MDM; retrying");
            return false;
        }
    };
    let secret = |key: pflex_proto::pb::SecretKey| {
        let bytes: [u8; KEY_SIZE] = key.secret.try_into().ok()?;
        Some(Secret::new(KeyId(key.key_id), &bytes))
    };
    let secrets: Vec<Secret> = keys.into_iter().filter_map(secret).collect();
    // Skip a data thread whose queue is full: it is either hung or gets the token keys when it next sees an unknown key
    // id.
    for device in server.devices().iter() {
        device.try_send(Command::Secrets(secrets.clone()));
    }
    !secrets.is_empty()
}

impl Server {
    /// Returns the cluster map revision that the data threads of all this server's devices have confirmed.
    pub(super) fn confirmed_revision(&self) -> pflex_proto::ids::Revision {
        self.inventory.confirmed_revision()
    }

    /// Returns how many of this server's devices are out of service.
    fn down_devices(&self) -> usize {
        let now = MonotonicTime::now();
        self.devices().iter().filter(|device| device.counters.failure_reason(now).is_some()).count()
    }

    /// Returns one device of each server that seems to have ended.
    fn ended_peers(&self) -> Vec<EndedPeer> {
        let mut by_server = BTreeMap::new();
        for device in self.devices().iter() {
            by_server.extend(device.counters.ended_peers().iter().map(|peer| (peer.sds, *peer)));
        }
        let peers = by_server.into_values();
        peers.map(|peer| EndedPeer { device_id: peer.device.0, incarnation: peer.incarnation.0 }).collect()
    }

    /// Returns the id of the newest IO token key that every data thread has, or `u32::MAX` if there are no threads.
    fn newest_key(&self) -> u32 {
        self.devices().iter().map(|device| device.counters.newest_key.load(Ordering::Acquire)).min().unwrap_or(u32::MAX)
    }
}

struct StopOnDrop(tokio::task::JoinHandle<()>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use pflex_common::{
        mdm::MdmClient,
        net::{self, Endpoint},
        registration::{Takeover, advertised_address},
    };
    use pflex_proto::pb;
    use tonic::{Request, Response};

    use super::*;

    /// A fake MDM leader that rejects this process's heartbeats as superseded, while its linearizable reads confirm
    /// that only later.
    #[derive(Clone)]
    struct FakeMdm {
        keys_asked: Arc<AtomicUsize>,
        /// The number of linearizable reads that still find this process registered, although heartbeats are already
        /// rejected.
        registered_for: usize,
    }

    fn stale() -> Status {
        grpc_error_status::status(Reason::StaleEpoch, "sds 1: this process is not the one that registered last")
    }

    #[tonic::async_trait]
    impl pb::liveness_server::Liveness for FakeMdm {
        type BeatsStream = tokio_stream::Empty<Result<BeatReply, Status>>;

        async fn beats(&self, _: Request<tonic::Streaming<Beat>>) -> Result<Response<Self::BeatsStream>, Status> {
            Err(stale())
        }

        async fn leave(&self, _: Request<pb::LeaveRequest>) -> Result<Response<pb::LeaveReply>, Status> {
            Err(Status::unimplemented("not called in this test"))
        }

        async fn report(&self, _: Request<pb::HealthReport>) -> Result<Response<pb::HealthReportReply>, Status> {
            Err(Status::unimplemented("not called in this test"))
        }
    }

    #[tonic::async_trait]
    impl pb::tokens_server::Tokens for FakeMdm {
        async fn keys(&self, _: Request<KeysRequest>) -> Result<Response<KeysReply>, Status> {
            if self.keys_asked.fetch_add(1, Ordering::Relaxed) < self.registered_for {
                return Ok(Response::new(KeysReply::default()));
            }
            Err(grpc_error_status::status(Reason::NotAllowed, "sds 1: only its registered process gets the keys"))
        }

        async fn issue(&self, _: Request<pb::IssueTokensRequest>) -> Result<Response<pb::IssueTokensReply>, Status> {
            Err(Status::unimplemented("not called in this test"))
        }

        async fn ack(&self, _: Request<pb::AckTokensRequest>) -> Result<Response<pb::AckTokensReply>, Status> {
            Err(Status::unimplemented("not called in this test"))
        }

        async fn list(&self, _: Request<pb::ListTokensRequest>) -> Result<Response<pb::ListTokensReply>, Status> {
            Err(Status::unimplemented("not called in this test"))
        }

        async fn audit(&self, _: Request<pb::AuditTokensRequest>) -> Result<Response<pb::AuditTokensReply>, Status> {
            Err(Status::unimplemented("not called in this test"))
        }
    }

    #[tokio::test]
    async fn only_a_linearizable_answer_makes_a_process_superseded() {
        let mdm = FakeMdm { keys_asked: Arc::default(), registered_for: 2 };
        let listener = net::listen("test", &Endpoint::new("127.0.0.1", 0)).await.unwrap();
        let endpoint = advertised_address(&Endpoint::new("127.0.0.1", 0).into(), &listener);
        let serving = tonic::transport::Server::builder()
            .add_service(pb::liveness_server::LivenessServer::new(mdm.clone()))
            .add_service(pb::tokens_server::TokensServer::new(mdm.clone()));
        let serving = tokio::spawn(serving.serve_with_incoming(net::incoming(listener, &net::TlsContext::plaintext())));
        let server = Arc::new(Server {
            memory: Default::default(),
            name: "sds1".into(),
            id: pflex_proto::ids::SdsId(1),
            process: Default::default(),
            client: MdmClient::new("test", vec![endpoint], &net::TlsContext::plaintext()),
            inventory: crate::daemon::devices::serving_and_refused_list::DeviceInventory::new(Vec::new(), Vec::new()),
            started: std::time::Instant::now(),
            takeover: Takeover::default(),
            log_time: SharedLogTime::default(),
            grace: crate::daemon::grace::Grace::new(Default::default(), Default::default(), Default::default()),
            generation: Default::default(),
            restored: Default::default(),
            stopping: Default::default(),
            leader: Default::default(),
            links: pflex_common::links::Prober::new(&Default::default()),
        });
        let ended = tokio::time::timeout(Duration::from_secs(10), run(Arc::clone(&server))).await;
        assert!(ended.is_ok(), "the server kept retrying");
        assert!(server.takeover.why().unwrap().contains("not the one that registered last"));
        assert_eq!(mdm.keys_asked.load(Ordering::Relaxed), 3, "a lagging leader must not end the process");
        serving.abort();
    }

    #[test]
    fn a_stamp_is_as_old_as_the_heartbeat_it_answers() {
        let at = |ms| MonotonicTime::from_start(Duration::from_millis(ms));
        // Each reply lags 1.4 s more than the last; only the heartbeat's send time reveals the accumulated delay.
        assert_eq!(max_stamp_age(at(10_000), at(7_600), 4_000), Duration::from_secs(6));
        assert_eq!(max_stamp_age(at(10_000), at(7_600), 0), Duration::from_millis(2_400), "an older MDM");
        assert_eq!(
            max_stamp_age(at(10_000), at(2_000), 9_990),
            Duration::from_millis(10),
            "the first reply on a stream that was slow to open"
        );
    }

    #[test]
    fn a_heartbeat_reports_how_long_replies_have_been_missing() {
        let answered = LastAnswered(AtomicU64::new(1_000));
        assert_eq!(answered.unanswered_ms(0, 1_000), 0, "the first heartbeat of a stream has no predecessor");
        answered.record(1_000);
        assert_eq!(answered.unanswered_ms(1_000, 2_000), 0);
        assert!(answered.is_unanswered(2_000));
        assert_eq!(answered.unanswered_ms(2_000, 2_140), 1_140, "counted from the last answered heartbeat");
        answered.record(2_140);
        assert_eq!(answered.unanswered_ms(2_140, 3_140), 0, "the answer was only late");
        answered.record(0);
        assert!(!answered.is_unanswered(3_140), "an older MDM");
    }

    #[test]
    fn a_heartbeat_reports_log_time_extrapolated_through_an_outage() {
        let at = |seconds| MonotonicTime::from_start(Duration::from_secs(seconds));
        let counted = SharedLogTime::default();
        assert_eq!(counted.now_ms(at(5)), 0, "nothing before the first stamp");
        counted.observe(3, LogTime(10_000), at(5));
        assert_eq!(counted.clone().now_ms(at(605)), 610_000, "clones share the log time");
        counted.observe(4, LogTime(11_000), at(605));
        assert_eq!(counted.now_ms(at(606)), 611_000, "log time never goes back after an outage");
    }
}
