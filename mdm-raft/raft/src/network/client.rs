//! The Raft RPC client: sends openraft's messages over tonic, each with a deadline.

use std::{
    collections::HashMap,
    fs::File,
    future::Future,
    io::Read as _,
    time::{Duration, Instant},
};

use futures::Stream;
use openraft::{
    OptionalSend, RPCTypes,
    base::{BoxFuture, BoxStream},
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable},
    network::{RPCOption, RaftNetworkFactory, RaftNetworkV2},
    raft::{
        AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
        TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use pflex_common::{
    certificate::ProcessRole,
    net::{Dial as _, Endpoint, ExpectedPeer, ParseEndpointError, TlsContext, connect_lazy},
    networks::Networks,
};
use pflex_proto::ids::MdmId;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Response, Status, transport::Channel};

use super::{
    APPEND_DEADLINE, CONNECT_DEADLINE, MESSAGE_BYTES, SNAPSHOT_PART_BYTES, append_deadline::DeadlineGrowth,
    append_stream, fault_injection::FaultInjector, leader_check::LeaderReport, removal::RemovalNotice,
    succession::Succession,
};
use crate::{
    openraft_types::{MemberRecord, TypeConfig, Vote},
    pb::{self, raft_peer_client::RaftPeerClient},
    record_codec,
    snapshot::SnapshotHandle,
    store_identity::StoreIdentity,
    timings::StageTimings,
};

type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotHandle>;
pub(super) type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

/// Parts of a Raft snapshot read ahead of the network.
const SNAPSHOT_READ_AHEAD: usize = 2;

/// The kind of Raft traffic. Each kind has its own connection.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Purpose {
    Replication,
    Heartbeat,
    Snapshot,
}

/// Creates the Raft RPC clients for the other MDMs and caches their connections.
pub(crate) struct PeerFactory {
    identity: StoreIdentity,
    fault_injector: FaultInjector,
    removal: RemovalNotice,
    succession: Succession,
    timings: StageTimings,
    tls: TlsContext,
    // openraft creates a new client for each vote, so connections are cached: one per peer, address and purpose.
    channels: HashMap<(MdmId, String, Purpose), Channel>,
}

impl PeerFactory {
    pub(crate) fn new(
        identity: StoreIdentity,
        fault_injector: FaultInjector,
        removal: RemovalNotice,
        tls: &TlsContext,
    ) -> Self {
        Self {
            identity,
            fault_injector,
            removal,
            succession: Succession::default(),
            timings: StageTimings::default(),
            tls: tls.clone(),
            channels: HashMap::new(),
        }
    }

    /// Makes the Raft RPC clients record in `timings` when peers acknowledge log entries.
    pub(crate) fn with_timings(self, timings: StageTimings) -> Self {
        Self { timings, ..self }
    }

    /// Makes the Raft RPC clients record in `succession` what voters know about the last leader.
    pub(crate) fn with_succession(self, succession: Succession) -> Self {
        Self { succession, ..self }
    }

    fn peer(&mut self, target: MdmId, node: &MemberRecord, purpose: Purpose) -> Peer {
        let ends = pb::Ends {
            cluster: self.identity.cluster.as_bytes().to_vec(),
            from: self.identity.node.get(),
            from_store: self.identity.store.as_bytes().to_vec(),
            to: target.get(),
            to_store: node.store.as_bytes().to_vec(),
        };
        let channel = self.channel(target, &node.raft_address, purpose);
        let client = channel.map(|channel| {
            RaftPeerClient::new(channel)
                .max_decoding_message_size(MESSAGE_BYTES)
                .max_encoding_message_size(MESSAGE_BYTES)
        });
        let fault_injector = self.fault_injector.clone();
        let removal = self.removal.clone();
        let timings = self.timings.clone();
        Peer {
            me: self.identity.node,
            target,
            ends,
            client,
            networks: self.tls.networks().clone(),
            purpose,
            fault_injector,
            removal,
            succession: self.succession.clone(),
            timings,
            deadline_growth: DeadlineGrowth::default(),
        }
    }

    /// Closes the cached connections to all members but those that `keeps` accepts.
    pub(super) fn retain(&mut self, keeps: impl Fn(MdmId) -> bool) {
        self.channels.retain(|(id, ..), _| keeps(*id));
    }

    /// Returns the cached channel, which connects on first use and reconnects after a failure.
    fn channel(&mut self, target: MdmId, address: &str, purpose: Purpose) -> Result<Channel, String> {
        let key = (target, address.to_owned(), purpose);
        if let Some(channel) = self.channels.get(&key) {
            return Ok(channel.clone());
        }
        let parsed: Endpoint = address.parse().map_err(|error: ParseEndpointError| error.to_string())?;
        let endpoint = parsed
            .http()
            .map_err(|error| format!("{address} is not a valid address: {error}"))?
            .connect_timeout(CONNECT_DEADLINE)
            .tcp_nodelay(true)
            // Keepalives detect a vanished peer, even on an idle connection.
            .http2_keep_alive_interval(Duration::from_secs(5))
            .keep_alive_timeout(Duration::from_secs(5))
            .keep_alive_while_idle(true);
        let expected = ExpectedPeer::exactly(ProcessRole::Mdm, target.get());
        let channel = connect_lazy(&endpoint, &parsed, expected, &self.tls);
        self.channels.insert(key, channel.clone());
        Ok(channel)
    }
}

impl RaftNetworkFactory<TypeConfig> for PeerFactory {
    type Network = Peer;

    async fn new_client(&mut self, target: MdmId, node: &MemberRecord) -> Peer {
        self.peer(target, node, Purpose::Replication)
    }

    async fn new_heartbeat_client(&mut self, target: MdmId, node: &MemberRecord) -> Peer {
        self.peer(target, node, Purpose::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, target: MdmId, node: &MemberRecord) -> Peer {
        self.peer(target, node, Purpose::Snapshot)
    }
}

pub(super) type Client = RaftPeerClient<Channel>;

/// A Raft RPC client for one other MDM and one kind of traffic.
pub(crate) struct Peer {
    me: MdmId,
    target: MdmId,
    ends: pb::Ends,
    client: Result<Client, String>,
    networks: Networks,
    purpose: Purpose,
    fault_injector: FaultInjector,
    removal: RemovalNotice,
    succession: Succession,
    timings: StageTimings,
    deadline_growth: DeadlineGrowth,
}

impl Peer {
    pub(super) const fn deadline_growth(&self) -> &DeadlineGrowth {
        &self.deadline_growth
    }

    pub(super) const fn ends(&self) -> &pb::Ends {
        &self.ends
    }

    pub(super) const fn fault_injector(&self) -> &FaultInjector {
        &self.fault_injector
    }

    /// Records that the peer has durably stored all Raft log entries up to `index`.
    pub(super) fn acknowledged(&self, index: u64) {
        self.timings.acknowledged(self.target, index);
    }

    /// Makes one RPC with a deadline. Every failure is returned as an error, so a timeout never counts as a granted
    /// vote.
    pub(super) async fn call<T, F>(
        &self,
        action: RPCTypes,
        deadline: Duration,
        call: impl FnOnce(Client) -> F,
    ) -> RpcResult<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        if self.fault_injector.is_partitioned() || self.fault_injector.rejects(self.target) {
            return Err(Self::partition_error());
        }
        let client = self.client.clone();
        let client = client.map_err(|reason| RPCError::Unreachable(Unreachable::from_string(reason)))?;
        match tokio::time::timeout(deadline, call(client)).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(self.to_rpc_error(&status)),
            Err(_) => Err(self.timed_out(action, deadline)),
        }
    }

    pub(super) fn partition_error() -> RPCError<TypeConfig> {
        RPCError::Unreachable(Unreachable::from_string("this MDM is partitioned by fault injection (a test feature)"))
    }

    /// Returns the error for a timeout. The next append with entries gets more time.
    pub(super) fn timed_out(&self, action: RPCTypes, timeout: Duration) -> RPCError<TypeConfig> {
        if action == RPCTypes::AppendEntries && self.purpose == Purpose::Replication {
            self.deadline_growth.record_timeout();
        }
        RPCError::Timeout(Timeout { action, id: self.me, target: self.target, timeout })
    }

    /// Converts a gRPC status. A refusal or an absent peer becomes `Unreachable`, which makes openraft back off; other
    /// errors are retried at once.
    pub(super) fn to_rpc_error(&self, status: &Status) -> RPCError<TypeConfig> {
        if status.code() == Code::FailedPrecondition {
            tracing::warn!(peer = %self.target, "another MDM refused a Raft request: {}", status.message());
        }
        match status.code() {
            Code::Unavailable | Code::FailedPrecondition | Code::ResourceExhausted => {
                RPCError::Unreachable(Unreachable::new(status))
            }
            _ => RPCError::Network(NetworkError::new(status)),
        }
    }

    pub(super) fn malformed(&self, what: &str) -> RPCError<TypeConfig> {
        RPCError::Network(NetworkError::from_string(format!("MDM {} answered without {what}", self.target)))
    }

    fn vote_request(&self, rpc: &VoteRequest<TypeConfig>) -> pb::VoteRequest {
        pb::VoteRequest {
            ends: Some(self.ends.clone()),
            vote: Some(record_codec::vote_to_pb(&rpc.vote)),
            last_log: rpc.last_log_id.as_ref().map(record_codec::log_id_to_pb),
            leadership_transfer: rpc.leadership_transfer_from.is_some(),
            transfer_from: rpc.leadership_transfer_from.as_ref().map(record_codec::vote_to_pb),
        }
    }

    fn vote_reply(&self, reply: pb::VoteReply) -> RpcResult<VoteResponse<TypeConfig>> {
        if let Some(contact) = reply.last_leader {
            self.succession.merge(contact, Instant::now());
        }
        if let Some(at) = reply.excluded_by {
            self.removal.record(record_codec::log_id_from_pb(at));
        }
        let vote = reply.vote.map(record_codec::vote_from_pb).ok_or_else(|| self.malformed("a vote"))?;
        Ok(VoteResponse::new(vote, reply.last_log.map(record_codec::log_id_from_pb), reply.granted))
    }

    fn append_deadline(&self, option: &RPCOption) -> Duration {
        match self.purpose {
            // openraft abandons a heartbeat at this deadline anyway.
            Purpose::Heartbeat => option.hard_ttl(),
            Purpose::Replication | Purpose::Snapshot => APPEND_DEADLINE.max(option.soft_ttl()),
        }
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = SnapshotHandle;

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let deadline = self.append_deadline(&option);
        Box::pin(append_stream::append(self, input, deadline))
    }

    /// Sends a Raft heartbeat to the peer. Log entries are sent by `stream_append` instead.
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        let request = append_stream::request(Some(self.ends.clone()), &rpc);
        let deadline = self.append_deadline(&option);
        let call = |mut client: Client| async move { client.append(request).await };
        let reply = self.call(RPCTypes::AppendEntries, deadline, call).await?;
        Ok(match reply.result.ok_or_else(|| self.malformed("a result"))? {
            pb::append_reply::Result::Success(_) => {
                Ok(rpc.entries.last().map(|entry| entry.log_id).or(rpc.prev_log_id))
            }
            pb::append_reply::Result::Partial(id) => Ok(Some(record_codec::log_id_from_pb(id))),
            pb::append_reply::Result::Conflict(_) => {
                let log_id = rpc.prev_log_id.ok_or_else(|| self.malformed("an entry to conflict with"))?;
                Err(AppendError::Conflict { log_id, hint: None })
            }
            pb::append_reply::Result::HigherVote(vote) => {
                Err(AppendError::HigherVote(record_codec::vote_from_pb(vote)))
            }
        })
    }

    async fn vote(&mut self, rpc: VoteRequest<TypeConfig>, option: RPCOption) -> RpcResult<VoteResponse<TypeConfig>> {
        let request = self.vote_request(&rpc);
        let call = |mut client: Client| async move { client.vote(request).await };
        let reply = self.call(RPCTypes::Vote, option.soft_ttl(), call).await?;
        self.vote_reply(reply)
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let request = self.vote_request(&rpc);
        let call = |mut client: Client| async move { client.pre_vote(request).await };
        let reply = self.call(RPCTypes::Vote, option.soft_ttl(), call).await?;
        self.vote_reply(reply)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let head = pb::SnapshotHead {
            ends: Some(self.ends.clone()),
            vote: Some(record_codec::vote_to_pb(&vote)),
            manifest: Some(snapshot.snapshot.manifest().clone()),
        };
        let parts = ReceiverStream::new(send_parts(head, snapshot.snapshot));
        let call = |mut client: Client| async move { client.install_snapshot(parts).await };
        let reply = tokio::select! {
            reply = self.call(RPCTypes::InstallSnapshot, option.soft_ttl(), call) => reply?,
            closed = cancel => return Err(StreamingError::Closed(closed)),
        };
        let vote = reply.vote.map(record_codec::vote_from_pb).ok_or_else(|| self.malformed("a vote"))?;
        Ok(SnapshotResponse::new(vote))
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        let request = pb::TransferLeaderRequest {
            ends: Some(self.ends.clone()),
            from_leader: Some(record_codec::vote_to_pb(rpc.from_leader())),
            to_node: rpc.to_node_id().get(),
            last_log: rpc.last_log_id().map(record_codec::log_id_to_pb),
        };
        let call = |mut client: Client| async move { client.transfer_leader(request).await };
        let reply = self.call(RPCTypes::TransferLeader, option.soft_ttl(), call).await?;
        self.transfer_reply(reply)
    }
}

impl Peer {
    /// Asks the peer whether `leader` is down.
    pub(crate) async fn check_leader(&self, leader: &Vote, deadline: Duration) -> RpcResult<LeaderReport> {
        let request =
            pb::CheckLeaderRequest { ends: Some(self.ends.clone()), leader: Some(record_codec::vote_to_pb(leader)) };
        let call = |mut client: Client| async move { client.check_leader(request).await };
        let pb::CheckLeaderReply { term, is_down, last_log } = self.call(RPCTypes::Vote, deadline, call).await?;
        Ok(LeaderReport { term, is_down, last_log: last_log.map(record_codec::log_id_from_pb) })
    }

    /// Whether the peer's Raft port at `address` refuses connections. A timeout is no evidence of its death.
    pub(crate) async fn refuses_connections(&self, address: &str, deadline: Duration) -> bool {
        if self.fault_injector.rejects(self.target) {
            return true;
        }
        let endpoint = address.parse::<Endpoint>().ok().filter(|_| !self.fault_injector.is_partitioned());
        let Some(endpoint) = endpoint else { return false };
        let connected = tokio::time::timeout(deadline, self.networks.connect(&endpoint, None)).await;
        matches!(connected, Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused)
    }

    fn transfer_reply(&self, reply: pb::TransferLeaderReply) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        use pb::transfer_leader_reply::{LogNotFlushed, Result as Reply, VoteChanged};
        let vote =
            |vote: Option<pb::VoteValue>| vote.map(record_codec::vote_from_pb).ok_or_else(|| self.malformed("a vote"));
        let id = |id: Option<pb::LogId>| id.map(record_codec::log_id_from_pb);
        Ok(match reply.result.ok_or_else(|| self.malformed("a result"))? {
            Reply::Accepted(_) => Ok(()),
            Reply::VoteChanged(VoteChanged { expected, actual }) => {
                Err(TransferLeaderError::VoteChanged { expected: vote(expected)?, actual: vote(actual)? })
            }
            Reply::LogNotFlushed(LogNotFlushed { expected, actual }) => {
                Err(TransferLeaderError::LogNotFlushed { expected: id(expected), actual: id(actual) })
            }
        })
    }
}

/// Reads the Raft snapshot's files on a blocking thread, slightly ahead of the network. An unreadable file ends the
/// stream early, which the receiver detects.
fn send_parts(head: pb::SnapshotHead, snapshot: SnapshotHandle) -> mpsc::Receiver<pb::SnapshotPart> {
    let (sender, receiver) = mpsc::channel(SNAPSHOT_READ_AHEAD);
    tokio::task::spawn_blocking(move || {
        let head = pb::SnapshotPart { part: Some(pb::snapshot_part::Part::Head(head)) };
        if sender.blocking_send(head).is_err() {
            return;
        }
        for (number, name) in (0..).zip(snapshot.file_names()) {
            let path = snapshot.path().join(name);
            if let Err(error) = send_file(&path, number, &sender) {
                tracing::error!(path = %path.display(), "cannot send a Raft snapshot: {error}");
                return;
            }
        }
    });
    receiver
}

fn send_file(path: &std::path::Path, number: u32, sender: &mpsc::Sender<pb::SnapshotPart>) -> std::io::Result<()> {
    let mut file = File::open(path)?;
    let mut offset = 0;
    loop {
        let mut data = Vec::with_capacity(SNAPSHOT_PART_BYTES);
        let read = file.by_ref().take(SNAPSHOT_PART_BYTES as u64).read_to_end(&mut data)?;
        if read == 0 {
            return Ok(());
        }
        let bytes = pb::FileBytes { file: number, offset, data };
        offset += read as u64;
        let part = pb::SnapshotPart { part: Some(pb::snapshot_part::Part::Bytes(bytes)) };
        if sender.blocking_send(part).is_err() {
            // Stop reading the Raft snapshot: the RPC that sends it has ended and reports its own error.
            return Ok(());
        }
    }
}
