//! The Raft RPC server: verifies sender and recipient, converts each request, and passes it to openraft.

use std::{
    future::Future,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use futures::{Stream, StreamExt as _, stream::BoxStream};
use openraft::{
    Raft,
    raft::{AppendEntriesRequest, AppendError, TransferLeaderError, TransferLeaderRequest, VoteRequest},
};
use pflex_common::{
    certificate::{ProcessIdentity, ProcessRole},
    net::Peer,
};
use pflex_mdm_core::command::proto::election::Cause;
use pflex_proto::ids::MdmId;
use tonic::{Request, Response, Status, Streaming};

use super::{
    MESSAGE_BYTES, SERVE_DEADLINE, SNAPSHOT_IDLE, fault_injection::FaultInjector, leader_check::LeaderCheck,
    leader_streams::LeaderStreams, link_probes::LinkProbes, quorum_contact::QuorumContact, removal::RemovalNotice,
    succession::Succession, vote_guard::RollbackCheck,
};
use crate::{
    openraft_types::{TypeConfig, Vote, first_hole},
    pb::{
        self,
        raft_peer_server::{RaftPeer, RaftPeerServer},
    },
    record_codec,
    snapshot::{Incoming, SnapshotHandle, SnapshotStore},
    state_store::{SharedState, StateStore},
    store_identity::StoreIdentity,
    watch::pick,
};

type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotHandle>;

/// A Raft group counts as having a leader if one was heard within this time, which is long enough to span an election.
const LEADER_CONTACT_WINDOW: Duration = Duration::from_secs(3);

/// Checks incoming peer requests and records what they reveal about the leader. Clones share the state.
#[derive(Clone)]
struct PeerValidator {
    identity: StoreIdentity,
    raft: Raft<TypeConfig, StateStore>,
    fault_injector: FaultInjector,
    quorum_contact: QuorumContact,
    removal: RemovalNotice,
    rollback_check: RollbackCheck,
    leader_streams: LeaderStreams,
    succession: Succession,
    /// The applied cluster metadata, which lists the removed MDMs whose Raft requests are refused.
    state: SharedState,
    /// The identity in the TLS certificate of the calling Raft peer, if it has one.
    caller: Option<ProcessIdentity>,
}

/// The gRPC service on which this MDM receives Raft requests from the other MDMs.
pub(crate) struct PeerService {
    validator: PeerValidator,
    raft: Raft<TypeConfig, StateStore>,
    leader_check: LeaderCheck,
    link_probes: LinkProbes,
    snapshots: Arc<SnapshotStore>,
    // Receive one Raft snapshot at a time; two would only compete for the disk.
    receiving: tokio::sync::Mutex<()>,
}

impl PeerValidator {
    /// Returns a copy of the Raft request validator with `caller` set from the request's certificate.
    fn for_request<T>(&self, request: &Request<T>) -> Self {
        Self { caller: request.extensions().get::<Peer>().and_then(Peer::identity).copied(), ..self.clone() }
    }

    /// Refuses a request whose sender or recipient is not the expected member and store (safety rule S18).
    fn check(&self, ends: Option<&pb::Ends>) -> Result<(), Status> {
        if self.fault_injector.is_partitioned()
            || ends.is_some_and(|ends| self.fault_injector.rejects(MdmId(ends.from)))
        {
            return Err(Status::unavailable("this MDM is partitioned by fault injection (a test feature)"));
        }
        let refuse = |what: String| Err(Status::failed_precondition(what));
        let ends =
            ends.ok_or_else(|| Status::invalid_argument("the Raft request does not name its sender and recipient"))?;
        let mine = &self.identity;
        if let Some(caller) = self.caller.filter(|caller| caller.role != ProcessRole::Mdm || caller.id != ends.from) {
            return refuse(format!("the caller claims to be MDM {}, but its certificate is for {caller}", ends.from));
        }
        if ends.cluster != mine.cluster.as_bytes() {
            return refuse(format!(
                "this is MDM {} of cluster {}, but the caller belongs to another cluster",
                mine.node, mine.cluster
            ));
        }
        if ends.to != mine.node.get() {
            return refuse(format!("this is MDM {}, not MDM {}; check the MDMs' Raft addresses", mine.node, ends.to));
        }
        if ends.to_store != mine.store.as_bytes() {
            return refuse(format!(
                "MDM {} has store {}, which is not the store recorded in the membership; if it lost its data \
                     directory, use `pflex cluster replace-node`",
                mine.node, mine.store
            ));
        }
        // Accept unknown callers: a new member has no membership yet, and the caller has named this store's uuid.
        let membership = pick(&self.raft.metrics(), |seen| seen.membership_config.clone());
        match membership.get_node(&MdmId(ends.from)) {
            Some(node) if ends.from_store != node.store.as_bytes() => refuse(format!(
                "MDM {} is a member with store {}, but the caller has a different store; if it lost its data \
                     directory, use `pflex cluster replace-node`",
                ends.from, node.store
            )),
            Some(_) | None => Ok(()),
        }
    }

    /// Like [`check`](Self::check), for requests that only a leader sends. Also refuses removed members, which could
    /// otherwise take over the Raft group.
    fn check_leader(&self, ends: Option<&pb::Ends>) -> Result<(), Status> {
        self.check(ends)?;
        self.refuse_removed_leader(ends)
    }

    /// Refuses a removed member as long as the Raft group has another leader. Without one, the caller may have been
    /// re-added by an entry that this MDM lacks and can get only from the caller.
    fn refuse_removed_leader(&self, ends: Option<&pb::Ends>) -> Result<(), Status> {
        let Some(caller) = ends.map(|ends| MdmId(ends.from)) else { return Ok(()) };
        let (membership, leader) =
            pick(&self.raft.metrics(), |seen| (seen.membership_config.clone(), seen.current_leader));
        let is_member = membership.get_node(&caller).is_some();
        if is_member || !self.state.read(|state| state.auth().is_removed_mdm(caller)).1 {
            return Ok(());
        }
        let is_leader = leader == Some(self.identity.node);
        let follows = || {
            leader.is_some_and(|leader| leader != caller)
                && self.quorum_contact.elapsed(Instant::now()) < LEADER_CONTACT_WINDOW
        };
        if is_leader || follows() {
            return Err(Status::failed_precondition(format!(
                "MDM {caller} was removed from the cluster, which has another leader"
            )));
        }
        Ok(())
    }

    /// Records contact with a current leader: its append was accepted, or refused only for a log conflict.
    fn record_leader_contact(&self) {
        self.quorum_contact.record(Instant::now());
        self.removal.clear();
    }

    /// Records who leads, and passes its commit index to the startup check for a rolled-back Raft log. The index is
    /// valid even if the append fails.
    fn record_append(&self, append: &AppendEntriesRequest<TypeConfig>) {
        let leader = append.vote.leader_id();
        self.succession.record(leader.voted_for, leader.term, Instant::now());
        if let Some(committed) = &append.leader_commit {
            let is_own_term = committed.committed_leader_id().term == append.vote.leader_id().term;
            self.rollback_check.record_leader_commit(committed.index, is_own_term);
            self.quorum_contact.record_commit(committed.index, Instant::now());
        }
    }

    /// Yields a stream's requests until one is refused, and then stores the reason in `refused`.
    fn admit(
        self,
        requests: Streaming<pb::AppendRequest>,
        refused: Arc<OnceLock<Status>>,
    ) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static {
        futures::stream::unfold((self, requests, None, None), move |(validator, mut requests, mut ends, mut open)| {
            let refused = refused.clone();
            async move {
                let rpc = async {
                    let Some(mut request) = requests.message().await? else { return Ok(None) };
                    if let Some(named) = request.ends.take() {
                        ends = Some(named);
                    }
                    // Check every append of the stream: the sending MDM may since have been removed or partitioned.
                    validator.check_leader(ends.as_ref())?;
                    let append = append_request(request)?;
                    validator.record_append(&append);
                    open.get_or_insert_with(|| validator.leader_streams.open(append.vote));
                    Ok(Some(append))
                };
                match rpc.await {
                    Ok(rpc) => rpc.map(|rpc| (rpc, (validator, requests, ends, open))),
                    Err(status) => {
                        // Storing why the Raft append stream is refused cannot fail: it is set only once.
                        drop(refused.set(status));
                        None
                    }
                }
            }
        })
    }
}

impl PeerService {
    pub(crate) fn new(
        identity: StoreIdentity,
        (leader_check, link_probes): (LeaderCheck, LinkProbes),
        snapshots: Arc<SnapshotStore>,
        fault_injector: FaultInjector,
        quorum_contact: QuorumContact,
        state: SharedState,
    ) -> RaftPeerServer<Self> {
        let LeaderCheck { raft, streams: leader_streams, removal, rollback_check, succession, .. } =
            leader_check.clone();
        let validator = PeerValidator {
            identity,
            raft: raft.clone(),
            fault_injector,
            quorum_contact,
            removal,
            rollback_check,
            leader_streams,
            succession,
            state,
            caller: None,
        };
        let service =
            Self { validator, raft, leader_check, link_probes, snapshots, receiving: tokio::sync::Mutex::new(()) };
        RaftPeerServer::new(service).max_decoding_message_size(MESSAGE_BYTES).max_encoding_message_size(MESSAGE_BYTES)
    }
    /// Returns the log id of the applied membership if it excludes the caller and the caller's log ends before it. A
    /// caller with a longer log may have been re-added by an entry not seen here, and refusing it could leave lagging
    /// members without any leader.
    fn excluding_membership(&self, request: &pb::VoteRequest) -> Option<pb::LogId> {
        let seen = pick(&self.raft.metrics(), Clone::clone);
        let membership = seen.membership_config;
        let caller = MdmId(request.ends.as_ref()?.from);
        let log_id = (*membership.log_id())?;
        let theirs = request.last_log.map(record_codec::log_id_from_pb);
        let excluded =
            membership.get_node(&caller).is_none() && seen.last_applied >= Some(log_id) && theirs < Some(log_id);
        excluded.then(|| record_codec::log_id_to_pb(&log_id))
    }

    /// Returns a reply that refuses the vote and reports the removal, if the caller was removed.
    fn refuse_removed(&self, request: &pb::VoteRequest) -> Option<pb::VoteReply> {
        let excluded_by = self.excluding_membership(request)?;
        let seen = pick(&self.raft.metrics(), Clone::clone);
        let vote = Some(record_codec::vote_to_pb(&seen.vote));
        Some(pb::VoteReply { vote, granted: false, last_log: None, excluded_by: Some(excluded_by), last_leader: None })
    }

    /// During the startup check for a rolled-back Raft log, refuses the vote while servers' revisions are still being
    /// collected, or if both this MDM and the candidate lack a committed entry. Raft alone would only see that the
    /// candidate's log is as long as its own.
    async fn refuse_during_rollback_check(&self, request: &pb::VoteRequest) -> Result<Option<pb::VoteReply>, Status> {
        let last = pick(&self.raft.metrics(), |seen| seen.last_log_index);
        let theirs = request.last_log.map(|last| last.index);
        // In a leadership transfer the old leader has chosen a candidate with a complete log. In an early election the
        // candidate has the longest log of a quorum whose members have all passed this check.
        if request.leadership_transfer || !self.validator.rollback_check.must_refuse_vote(last, theirs) {
            return Ok(None);
        }
        // Build the reply from a pre-vote, which changes no state and reports this MDM's last log id.
        let pre_vote = within(SERVE_DEADLINE, self.raft.pre_vote(vote_request(request.clone())?)).await?;
        Ok(Some(pb::VoteReply { granted: false, ..self.vote_reply(pre_vote) }))
    }

    fn vote_reply(&self, response: openraft::raft::VoteResponse<TypeConfig>) -> pb::VoteReply {
        pb::VoteReply {
            vote: Some(record_codec::vote_to_pb(&response.vote)),
            granted: response.vote_granted,
            last_log: response.last_log_id.as_ref().map(record_codec::log_id_to_pb),
            excluded_by: None,
            last_leader: self.validator.succession.report(Instant::now()),
        }
    }

    async fn vote_refusal(&self, request: &pb::VoteRequest) -> Result<Option<pb::VoteReply>, Status> {
        match self.refuse_removed(request) {
            Some(refused) => Ok(Some(refused)),
            None => {
                self.validator.refuse_removed_leader(request.ends.as_ref())?;
                self.refuse_during_rollback_check(request).await
            }
        }
    }

    async fn receive(&self, parts: Request<Streaming<pb::SnapshotPart>>) -> Result<(Vote, SnapshotHandle), Status> {
        let validator = self.validator.for_request(&parts);
        let mut parts = parts.into_inner();
        let Some(pb::snapshot_part::Part::Head(head)) = next_part(&mut parts).await? else {
            return Err(Status::invalid_argument("a Raft snapshot must start with its header"));
        };
        validator.check_leader(head.ends.as_ref())?;
        let vote = vote(head.vote)?;
        let manifest = head.manifest.ok_or_else(|| missing("manifest"))?;
        let snapshots = self.snapshots.clone();
        let mut incoming = blocking(move || Incoming::begin(&snapshots, manifest)).await?;
        while let Some(part) = next_part(&mut parts).await? {
            let pb::snapshot_part::Part::Bytes(bytes) = part else {
                return Err(Status::invalid_argument("a Raft snapshot must have only one header"));
            };
            incoming = blocking(move || incoming.write(&bytes).map(|()| incoming)).await?;
        }
        let handle = blocking(move || incoming.finish()).await?;
        Ok((vote, handle))
    }
}

#[tonic::async_trait]
impl RaftPeer for PeerService {
    async fn append(&self, request: Request<pb::AppendRequest>) -> Result<Response<pb::AppendReply>, Status> {
        let validator = self.validator.for_request(&request);
        let request = request.into_inner();
        validator.check_leader(request.ends.as_ref())?;
        let append = append_request(request)?;
        self.validator.record_append(&append);
        let last = append.entries.last().map(|entry| entry.log_id);
        let _open = self.validator.leader_streams.open(append.vote);
        let response = within(SERVE_DEADLINE, self.raft.append_entries(append)).await?;
        if !matches!(response, Err(AppendError::HigherVote(_))) {
            self.validator.record_leader_contact();
        }
        use pb::append_reply::Result as Reply;
        let result = match response {
            Ok(Some(id)) if Some(id) < last => Reply::Partial(record_codec::log_id_to_pb(&id)),
            Ok(_) => Reply::Success(pb::Blank {}),
            Err(AppendError::Conflict { .. }) => Reply::Conflict(pb::Blank {}),
            Err(AppendError::HigherVote(vote)) => Reply::HigherVote(record_codec::vote_to_pb(&vote)),
        };
        Ok(Response::new(pb::AppendReply { result: Some(result) }))
    }

    type AppendStreamStream = BoxStream<'static, Result<pb::AppendStreamReply, Status>>;

    async fn append_stream(
        &self,
        requests: Request<Streaming<pb::AppendRequest>>,
    ) -> Result<Response<Self::AppendStreamStream>, Status> {
        let refused = Arc::new(OnceLock::new());
        let validator = self.validator.clone();
        let request_validator = self.validator.for_request(&requests);
        let response = self.raft.stream_append(request_validator.admit(requests.into_inner(), refused.clone()));
        let replies = response.map(move |response| {
            let response = response.map_err(|fatal| Status::internal(fatal.to_string()))?;
            if !matches!(response, Err(AppendError::HigherVote(_))) {
                validator.record_leader_contact();
            }
            use pb::append_stream_reply::Result as Reply;
            let result = match response {
                Ok(Some(id)) => Reply::Matches(record_codec::log_id_to_pb(&id)),
                Ok(None) => Reply::Empty(pb::Blank {}),
                Err(AppendError::Conflict { log_id: at, .. }) => Reply::Conflict(record_codec::log_id_to_pb(&at)),
                Err(AppendError::HigherVote(vote)) => Reply::HigherVote(record_codec::vote_to_pb(&vote)),
            };
            Ok(pb::AppendStreamReply { result: Some(result) })
        });
        // Send the refusal of a Raft append last, after the responses to the appends that preceded it.
        let last = futures::stream::once(async move { refused.get().cloned() });
        let last = last.filter_map(|refused| async move { refused.map(Err) });
        Ok(Response::new(replies.chain(last).boxed()))
    }

    async fn vote(&self, request: Request<pb::VoteRequest>) -> Result<Response<pb::VoteReply>, Status> {
        let validator = self.validator.for_request(&request);
        let request = request.into_inner();
        validator.check(request.ends.as_ref())?;
        if let Some(refused) = self.vote_refusal(&request).await? {
            return Ok(Response::new(refused));
        }
        let response = within(SERVE_DEADLINE, self.raft.vote(vote_request(request)?)).await?;
        Ok(Response::new(self.vote_reply(response)))
    }

    async fn pre_vote(&self, request: Request<pb::VoteRequest>) -> Result<Response<pb::VoteReply>, Status> {
        let validator = self.validator.for_request(&request);
        let request = request.into_inner();
        validator.check(request.ends.as_ref())?;
        if let Some(refused) = self.vote_refusal(&request).await? {
            return Ok(Response::new(refused));
        }
        let response = within(SERVE_DEADLINE, self.raft.pre_vote(vote_request(request)?)).await?;
        Ok(Response::new(self.vote_reply(response)))
    }

    async fn probe(&self, request: Request<pb::Ends>) -> Result<Response<pb::ProbeReply>, Status> {
        self.validator.for_request(&request).check(Some(request.get_ref()))?;
        Ok(Response::new(self.link_probes.reply(self.validator.quorum_contact.silence(&self.raft))))
    }

    async fn check_leader(
        &self,
        request: Request<pb::CheckLeaderRequest>,
    ) -> Result<Response<pb::CheckLeaderReply>, Status> {
        let validator = self.validator.for_request(&request);
        let request = request.into_inner();
        validator.check(request.ends.as_ref())?;
        let report = within(SERVE_DEADLINE, self.leader_check.report(vote(request.leader)?)).await?;
        let last_log = report.last_log.as_ref().map(record_codec::log_id_to_pb);
        Ok(Response::new(pb::CheckLeaderReply { term: report.term, is_down: report.is_down, last_log }))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotPart>>,
    ) -> Result<Response<pb::SnapshotReply>, Status> {
        let Ok(_receiving) = self.receiving.try_lock() else {
            return Err(Status::resource_exhausted("another Raft snapshot is being received"));
        };
        let (vote, handle) = self.receive(request).await?;
        let snapshot = Snapshot { meta: handle.meta(), snapshot: handle };
        // Installing a Raft snapshot may take long, so only the sending leader's deadline applies.
        let response = self.raft.install_full_snapshot(vote, snapshot).await;
        let response = response.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(pb::SnapshotReply { vote: Some(record_codec::vote_to_pb(&response.vote)) }))
    }

    async fn transfer_leader(
        &self,
        request: Request<pb::TransferLeaderRequest>,
    ) -> Result<Response<pb::TransferLeaderReply>, Status> {
        let validator = self.validator.for_request(&request);
        let request = request.into_inner();
        validator.check_leader(request.ends.as_ref())?;
        let last_log = request.last_log.map(record_codec::log_id_from_pb);
        let rpc =
            TransferLeaderRequest::<TypeConfig>::new(vote(request.from_leader)?, MdmId(request.to_node), last_log);
        self.validator.succession.record_end(rpc.from_leader().leader_id().term, Cause::Transfer);
        let response = within(SERVE_DEADLINE, self.raft.handle_transfer_leader(rpc)).await?;
        use pb::transfer_leader_reply::{LogNotFlushed, Result as Reply, VoteChanged};
        let result = match response {
            Ok(()) => Reply::Accepted(pb::Blank {}),
            Err(TransferLeaderError::VoteChanged { expected, actual }) => Reply::VoteChanged(VoteChanged {
                expected: Some(record_codec::vote_to_pb(&expected)),
                actual: Some(record_codec::vote_to_pb(&actual)),
            }),
            Err(TransferLeaderError::LogNotFlushed { expected, actual }) => Reply::LogNotFlushed(LogNotFlushed {
                expected: expected.as_ref().map(record_codec::log_id_to_pb),
                actual: actual.as_ref().map(record_codec::log_id_to_pb),
            }),
        };
        Ok(Response::new(pb::TransferLeaderReply { result: Some(result) }))
    }
}

fn append_request(request: pb::AppendRequest) -> Result<AppendEntriesRequest<TypeConfig>, Status> {
    let entries = request.entries.into_iter().map(record_codec::entry_from_pb).collect::<Result<Vec<_>, _>>();
    let entries = entries.map_err(|error| Status::invalid_argument(error.to_string()))?;
    // A leader of release 0.4.0 can purge entries while it reads them. Refuse that here, where it is not fatal.
    if let Some(index) = first_hole(request.previous.map_or(0, |id| id.index.saturating_add(1)), &entries) {
        return Err(Status::failed_precondition(format!("the append lacks log entry {index}")));
    }
    Ok(AppendEntriesRequest {
        vote: vote(request.vote)?,
        prev_log_id: request.previous.map(record_codec::log_id_from_pb),
        entries,
        leader_commit: request.leader_commit.map(record_codec::log_id_from_pb),
    })
}

fn vote_request(request: pb::VoteRequest) -> Result<VoteRequest<TypeConfig>, Status> {
    let mut rpc = VoteRequest::new(vote(request.vote)?, request.last_log.map(record_codec::log_id_from_pb));
    rpc.leadership_transfer_from = request.transfer_from.map(record_codec::vote_from_pb);
    Ok(rpc)
}

fn vote(vote: Option<pb::VoteValue>) -> Result<Vote, Status> {
    vote.map(record_codec::vote_from_pb).ok_or_else(|| missing("vote"))
}

fn missing(what: &str) -> Status {
    Status::invalid_argument(format!("the Raft request has no {what}"))
}

async fn within<T, E: std::fmt::Display>(
    deadline: Duration,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, Status> {
    match tokio::time::timeout(deadline, work).await {
        Ok(done) => done.map_err(|error| Status::internal(error.to_string())),
        Err(_) => Err(Status::deadline_exceeded("the Raft request timed out on the receiving MDM")),
    }
}

async fn next_part(parts: &mut Streaming<pb::SnapshotPart>) -> Result<Option<pb::snapshot_part::Part>, Status> {
    let next = tokio::time::timeout(SNAPSHOT_IDLE, parts.message()).await;
    let next = next.map_err(|_| Status::deadline_exceeded("the Raft snapshot transfer stalled"))??;
    next.map(|part| part.part.ok_or_else(|| missing("part"))).transpose()
}

/// Runs disk work on a blocking thread instead of the Raft thread.
async fn blocking<T: Send + 'static, E: std::fmt::Display + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, Status> {
    let done = tokio::task::spawn_blocking(work).await.map_err(|error| Status::internal(error.to_string()))?;
    done.map_err(|error| Status::data_loss(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_append_must_follow_its_previous_entry() {
        let id = |index| Some(pb::LogId { term: 1, index });
        let is_accepted = |previous, indexes: [u64; 2]| {
            let entry = |index| pb::Entry { log_id: id(index), payload: Some(pb::entry::Payload::Blank(pb::Blank {})) };
            let vote = Some(pb::VoteValue::default());
            let entries = indexes.map(entry).into();
            append_request(pb::AppendRequest { vote, previous, entries, ..Default::default() }).is_ok()
        };
        assert!(is_accepted(None, [0, 1]) && is_accepted(id(4), [5, 6]));
        assert!(!is_accepted(None, [1, 2]) && !is_accepted(id(4), [6, 7]) && !is_accepted(id(4), [5, 7]));
    }
}
