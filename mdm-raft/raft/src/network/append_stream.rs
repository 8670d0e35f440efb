//! Pipelined replication to a peer over one long-lived bidirectional stream.
//!
//! With one RPC per request, each would need its own HTTP/2 stream, headers, timers and tasks. The next request or
//! commit notification would also wait for the previous response, and so for the peer's disk. Only a few requests are
//! in flight at a time; entries that arrive meanwhile are batched into the next one.
//!
//! After each commit openraft creates a commit *notice*: a request without entries. A notice is delayed briefly, so
//! that the next request, which carries the same commit index, can replace it.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::{Stream, StreamExt as _, stream};
use openraft::{
    RPCTypes,
    base::BoxStream,
    raft::{AppendEntriesRequest, AppendError},
};
use tokio::{
    sync::Semaphore,
    time::{Instant, Interval, MissedTickBehavior},
};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Streaming;

use super::{
    client::{Client, Peer, RpcResult},
    fault_injection::FaultInjector,
};
use crate::{openraft_types::TypeConfig, pb, record_codec};

/// Maximum requests in flight: one at the peer's disk, one in transit, one being batched, and a commit notice.
const MAX_IN_FLIGHT: usize = 4;
/// Timeout checks per deadline period. A timer for each request would cost more than the request.
const CHECKS_PER_DEADLINE: u32 = 4;
/// How long a commit notice (an append without entries) is delayed, so that a client's next write can carry the commit
/// index instead. Followers apply the last write of a burst that much later.
const NOTICE_WAIT: Duration = Duration::from_millis(1);

type AppendResult = RpcResult<openraft::raft::AppendResult<TypeConfig>>;

/// The window of Raft append requests that the peer has not answered yet, oldest first.
struct InFlight {
    /// When each was sent, and whether it has entries.
    sent: Mutex<VecDeque<(Instant, bool)>>,
    slots: Semaphore,
    /// Cancelled when the response stream is dropped. HTTP/2 would keep the request stream running, and openraft starts
    /// a new stream only after this one has released the log reader.
    closed: CancellationToken,
}

impl InFlight {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            sent: Mutex::default(),
            slots: Semaphore::new(MAX_IN_FLIGHT),
            closed: CancellationToken::new(),
        })
    }

    /// Waits until the window of unanswered Raft append requests has room for one more.
    async fn acquire_slot(&self) {
        if let Ok(permit) = self.slots.acquire().await {
            permit.forget();
        }
    }

    fn sent(&self, rpc: &AppendEntriesRequest<TypeConfig>) {
        self.queue().push_back((Instant::now(), !rpc.entries.is_empty()));
    }

    /// Frees the slot of the oldest request, and returns its record.
    fn answered(&self) -> Option<(Instant, bool)> {
        self.queue().pop_front().inspect(|_| self.slots.add_permits(1))
    }

    /// Returns the age of the oldest Raft append request that the peer has not answered.
    fn oldest(&self) -> Option<Duration> {
        self.queue().front().map(|(sent, _)| sent.elapsed())
    }

    fn queue(&self) -> MutexGuard<'_, VecDeque<(Instant, bool)>> {
        self.sent.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Streams `input` to the peer and returns its responses in order. They end after an error, a conflict or a higher
/// vote. `deadline` applies until the peer has missed it.
pub(super) async fn append<S>(peer: &Peer, mut input: S, deadline: Duration) -> RpcResult<BoxStream<'_, AppendResult>>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
{
    // openraft's backoff happens inside `input`, which a peer that refuses connections never causes to be polled. Take
    // the first request before connecting, or a dead peer would be retried thousands of times a second.
    let Some(first) = input.next().await else { return Ok(stream::empty().boxed()) };
    let input = stream::iter([first]).chain(input);
    let in_flight = InFlight::new();
    let close_guard = in_flight.closed.clone().drop_guard();
    let requests = requests(peer.ends().clone(), input, in_flight.clone(), peer.fault_injector().clone());
    let call = |mut client: Client| async move { client.append_stream(requests).await };
    let replies = peer.call(RPCTypes::AppendEntries, peer.deadline_growth().apply(deadline), call).await?;
    let mut timeout_checks = tokio::time::interval(deadline / CHECKS_PER_DEADLINE);
    timeout_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let answers = Responses { peer, replies, in_flight, timeout_checks, deadline, _close_on_drop: close_guard };
    Ok(Box::pin(stream::unfold(Some(answers), |answers| async move {
        let mut answers = answers?;
        let answer = answers.next().await?;
        let should_continue = matches!(answer, Ok(Ok(_)));
        Some((answer, should_continue.then_some(answers)))
    })))
}

/// Builds the stream of Raft append requests to a peer. Only the first names sender and recipient.
fn requests<S>(
    ends: pb::Ends,
    input: S,
    in_flight: Arc<InFlight>,
    fault_injector: FaultInjector,
) -> impl Stream<Item = pb::AppendRequest> + Send + 'static
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
{
    stream::unfold((Some(ends), input.fuse()), move |(ends, mut input)| {
        let in_flight = in_flight.clone();
        let fault_injector = fault_injector.clone();
        async move {
            let next = async {
                in_flight.acquire_slot().await;
                let rpc = input.next().await?;
                // Do not delay the first request, which is a heartbeat or probe.
                let may_wait = rpc.entries.is_empty() && ends.is_none();
                if may_wait && let Ok(Some(later)) = tokio::time::timeout(NOTICE_WAIT, input.next()).await {
                    return Some(later);
                }
                Some(rpc)
            };
            let rpc = in_flight.closed.run_until_cancelled(next).await??;
            in_flight.sent(&rpc);
            if fault_injector.is_partitioned() {
                return None;
            }
            Some((request(ends, &rpc), (None, input)))
        }
    })
}

/// Converts a request to protobuf. `ends` is set only on the first request of a call. One message holds all entries,
/// because the Raft log reader already limits their size.
pub(super) fn request(ends: Option<pb::Ends>, rpc: &AppendEntriesRequest<TypeConfig>) -> pb::AppendRequest {
    pb::AppendRequest {
        ends,
        vote: Some(record_codec::vote_to_pb(&rpc.vote)),
        previous: rpc.prev_log_id.as_ref().map(record_codec::log_id_to_pb),
        entries: rpc.entries.iter().map(record_codec::entry_to_pb).collect(),
        leader_commit: rpc.leader_commit.as_ref().map(record_codec::log_id_to_pb),
    }
}

struct Responses<'a> {
    peer: &'a Peer,
    replies: Streaming<pb::AppendStreamReply>,
    in_flight: Arc<InFlight>,
    timeout_checks: Interval,
    deadline: Duration,
    _close_on_drop: DropGuard,
}

impl Responses<'_> {
    async fn next(&mut self) -> Option<AppendResult> {
        loop {
            tokio::select! {
                biased;
                reply = self.replies.message() => return match reply {
                    Ok(Some(reply)) => {
                        if let Some((sent, had_entries)) = self.in_flight.answered() {
                            self.peer.deadline_growth().record_answer(had_entries, sent.elapsed(), self.deadline);
                        }
                        Some(if self.peer.fault_injector().is_partitioned() { Err(Peer::partition_error()) } else { self.answer(reply) })
                    }
                    Ok(None) => None,
                    Err(status) => Some(Err(self.peer.to_rpc_error(&status))),
                },
                _ = self.timeout_checks.tick() => {
                    if self.peer.fault_injector().is_partitioned() {
                        return Some(Err(Peer::partition_error()));
                    }
                    let deadline = self.peer.deadline_growth().apply(self.deadline);
                    if self.in_flight.oldest().is_some_and(|waited| waited > deadline) {
                        return Some(Err(self.peer.timed_out(RPCTypes::AppendEntries, deadline)));
                    }
                }
            }
        }
    }

    fn answer(&self, reply: pb::AppendStreamReply) -> AppendResult {
        use pb::append_stream_reply::Result as Reply;
        Ok(match reply.result.ok_or_else(|| self.peer.malformed("a result"))? {
            Reply::Matches(id) => {
                let id = record_codec::log_id_from_pb(id);
                self.peer.acknowledged(id.index);
                Ok(Some(id))
            }
            Reply::Empty(pb::Blank {}) => Ok(None),
            Reply::Conflict(at) => Err(AppendError::Conflict { log_id: record_codec::log_id_from_pb(at), hint: None }),
            Reply::HigherVote(vote) => Err(AppendError::HigherVote(record_codec::vote_from_pb(vote))),
        })
    }
}

#[cfg(test)]
mod tests {
    use openraft::{
        errors::RPCError,
        network::{RPCOption, RaftNetworkFactory as _, RaftNetworkV2 as _},
        vote::RaftLeaderId as _,
    };
    use pflex_common::net::{ConnectionLimits, TlsContext, incoming_with_limits};
    use pflex_proto::ids::MdmId;
    use tokio::{net::TcpListener, sync::oneshot};
    use tonic::{Request, Response, Status};

    use super::*;
    use crate::{
        network::{PeerFactory, removal::RemovalNotice},
        openraft_types::{LeaderId, MemberRecord, Vote, log_id},
        pb::raft_peer_server::{RaftPeer, RaftPeerServer},
        tests::harness::{entry, identity},
    };

    /// A mock Raft peer that answers only the given number of append requests on each stream, each after a delay.
    struct MockPeer(usize, Duration);

    #[tonic::async_trait]
    impl RaftPeer for MockPeer {
        type AppendStreamStream = futures::stream::BoxStream<'static, Result<pb::AppendStreamReply, Status>>;

        async fn append_stream(
            &self,
            requests: Request<Streaming<pb::AppendRequest>>,
        ) -> Result<Response<Self::AppendStreamStream>, Status> {
            let Self(answered, delay) = *self;
            let replies = requests.into_inner().enumerate().filter_map(move |(number, request)| async move {
                let request = request.ok()?;
                tokio::time::sleep(delay).await;
                let last = request.entries.last().map_or(request.previous, |entry| entry.log_id)?;
                let result = Some(pb::append_stream_reply::Result::Matches(last));
                (number < answered).then_some(Ok(pb::AppendStreamReply { result }))
            });
            Ok(Response::new(replies.boxed()))
        }

        async fn append(&self, _: Request<pb::AppendRequest>) -> Result<Response<pb::AppendReply>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn vote(&self, _: Request<pb::VoteRequest>) -> Result<Response<pb::VoteReply>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn pre_vote(&self, _: Request<pb::VoteRequest>) -> Result<Response<pb::VoteReply>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn install_snapshot(
            &self,
            _: Request<Streaming<pb::SnapshotPart>>,
        ) -> Result<Response<pb::SnapshotReply>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn probe(&self, _: Request<pb::Ends>) -> Result<Response<pb::ProbeReply>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn check_leader(
            &self,
            _: Request<pb::CheckLeaderRequest>,
        ) -> Result<Response<pb::CheckLeaderReply>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn transfer_leader(
            &self,
            _: Request<pb::TransferLeaderRequest>,
        ) -> Result<Response<pb::TransferLeaderReply>, Status> {
            Err(Status::unimplemented(""))
        }
    }

    fn appending(index: u64) -> AppendEntriesRequest<TypeConfig> {
        AppendEntriesRequest {
            vote: Vote { leader_id: LeaderId::new(1, MdmId(1)), committed: true },
            prev_log_id: Some(log_id(1, index - 1)),
            entries: vec![entry(1, index)],
            leader_commit: None,
        }
    }

    /// Returns a request stream that yields `entries` appends and then stays pending, and a receiver that fires when it
    /// is dropped.
    fn log(
        entries: u64,
    ) -> (impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin, oneshot::Receiver<()>) {
        let (held, dropped) = oneshot::channel();
        let waiting = stream::once(async move {
            let _held: oneshot::Sender<()> = held;
            std::future::pending().await
        });
        (Box::pin(stream::iter((1..=entries).map(appending)).chain(waiting)), dropped)
    }

    async fn peer(answers: usize) -> Peer {
        peer_of(MockPeer(answers, Duration::ZERO)).await
    }

    async fn peer_of(mock: MockPeer) -> Peer {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let raft_address = listener.local_addr().unwrap().to_string();
        let server = tonic::transport::Server::builder().add_service(RaftPeerServer::new(mock));
        tokio::spawn(server.serve_with_incoming(incoming_with_limits(
            listener,
            ConnectionLimits::new(9),
            &TlsContext::plaintext(),
        )));
        let mut factory =
            PeerFactory::new(identity(1), FaultInjector::default(), RemovalNotice::default(), &TlsContext::plaintext());
        factory.new_client(MdmId(2), &MemberRecord { raft_address, ..MemberRecord::default() }).await
    }

    fn option() -> RPCOption {
        RPCOption::new(Duration::from_millis(100))
    }

    #[tokio::test]
    async fn answers_come_in_order_and_an_idle_stream_lasts() {
        let mut peer = peer(usize::MAX).await;
        let (input, dropped) = log(9);
        let mut answers = peer.stream_append(input, option()).await.unwrap();
        for index in 1..=9 {
            assert_eq!(answers.next().await.unwrap().unwrap().unwrap(), Some(log_id(1, index)));
        }
        // An idle Raft append stream must stay open for longer than the request deadline.
        assert!(tokio::time::timeout(crate::network::APPEND_DEADLINE * 2, answers.next()).await.is_err());
        drop(answers);
        assert!(dropped.await.is_err(), "the log stream is dropped with the responses");
    }

    #[tokio::test]
    async fn an_unresponsive_peer_times_out_and_the_log_stream_is_dropped() {
        let mut peer = peer(2).await;
        let (input, dropped) = log(3);
        let mut answers = peer.stream_append(input, option()).await.unwrap();
        assert!(answers.next().await.unwrap().is_ok() && answers.next().await.unwrap().is_ok());
        assert!(matches!(answers.next().await, Some(Err(RPCError::Timeout(_)))));
        assert!(answers.next().await.is_none());
        drop(answers);
        assert!(dropped.await.is_err());
    }

    #[tokio::test]
    async fn a_peer_that_needs_longer_than_the_deadline_gets_its_entries() {
        let mut peer = peer_of(MockPeer(usize::MAX, crate::network::APPEND_DEADLINE * 3 / 2)).await;
        // openraft sends the same entries again after each timeout.
        for _ in 0..5 {
            let Ok(mut answers) = peer.stream_append(log(1).0, option()).await else { continue };
            match answers.next().await.unwrap() {
                Ok(answer) => return assert_eq!(answer.unwrap(), Some(log_id(1, 1))),
                Err(error) => assert!(matches!(error, RPCError::Timeout(_)), "{error}"),
            }
        }
        panic!("every attempt timed out");
    }

    #[tokio::test]
    async fn the_deadline_of_heartbeats_does_not_grow() {
        let mut factory =
            PeerFactory::new(identity(1), FaultInjector::default(), RemovalNotice::default(), &TlsContext::plaintext());
        let peer = factory.new_heartbeat_client(MdmId(2), &MemberRecord::default()).await;
        let base = option().hard_ttl();
        drop(peer.timed_out(RPCTypes::AppendEntries, base));
        assert_eq!(peer.deadline_growth().apply(base), base);
    }

    /// Builds an append without entries, with commit index `committed` that follows entry `last`.
    fn notice(last: u64, committed: u64) -> AppendEntriesRequest<TypeConfig> {
        AppendEntriesRequest { entries: Vec::new(), leader_commit: Some(log_id(1, committed)), ..appending(last + 1) }
    }

    #[tokio::test]
    async fn a_notice_is_replaced_by_the_next_request() {
        let input = [notice(1, 1), notice(1, 1), appending(2), notice(2, 1), notice(2, 2)];
        let input = stream::iter(input).chain(stream::pending());
        let sent = requests(pb::Ends::default(), input, InFlight::new(), FaultInjector::default());
        let sent = sent.map(|request| (request.entries.len(), request.leader_commit.map(|id| id.index)));
        assert_eq!(sent.take(3).collect::<Vec<_>>().await, [(0, Some(1)), (1, None), (0, Some(2))]);
    }

    #[tokio::test]
    async fn requests_in_flight_are_bounded() {
        let mut peer = peer(0).await;
        let taken = Arc::new(std::sync::atomic::AtomicUsize::new(0));
        let counted = taken.clone();
        let (input, _dropped) = log(100);
        let input = input.inspect(move |_| {
            counted.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        });
        let mut answers = peer.stream_append(input, option()).await.unwrap();
        assert!(matches!(answers.next().await, Some(Err(RPCError::Timeout(_)))));
        assert_eq!(taken.load(std::sync::atomic::Ordering::Relaxed), MAX_IN_FLIGHT);
    }

    #[tokio::test]
    async fn the_first_request_is_taken_before_connecting() {
        // openraft's backoff happens inside the input stream. Without it a dead peer would be retried ten thousand
        // times a second.
        let free = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().to_string();
        let mut factory =
            PeerFactory::new(identity(1), FaultInjector::default(), RemovalNotice::default(), &TlsContext::plaintext());
        let node = MemberRecord { raft_address: free, ..MemberRecord::default() };
        let mut peer = factory.new_client(MdmId(2), &node).await;
        let (taken, was_taken) = oneshot::channel();
        let input = Box::pin(stream::once(async move {
            taken.send(()).unwrap();
            appending(1)
        }));
        assert!(matches!(peer.stream_append(input, option()).await, Err(RPCError::Unreachable(_))));
        assert!(was_taken.await.is_ok(), "the connection was tried before the input was polled");
    }
}
