//! The small core of the API: the Raft group, the leader's soft state and the shared limits. A feature's state belongs
//! to its own service, and whatever depends on a caller to [`Call`](super::Call).

use std::{sync::Arc, time::Duration};

use pflex_common::{clock::MAX_QUORUM_ACK_AGE, shutdown::Shutdown};
use pflex_mdm_core::state::{State, limits};
use pflex_mdm_raft::{RaftGroup, group::MAX_PROPOSALS};
use pflex_proto::{
    grpc_error_status::{self, LeaderHint},
    ids::{ClusterId, LogTime},
    pb::Addresses,
};
use ring::hmac;
use serde::{Deserialize, Serialize};
use tokio::{sync::Semaphore, time::Instant};
use tonic::Status;

use super::{
    auth::denials::DeniedRequests, convert::SoftState, layer_support::LayerSupport, map_watch::MapFeed,
    sessions::SessionPermits, shares::ShareTables,
};
use crate::liveness::{Liveness, Reports};

/// How long a request waits out a leadership transfer or the election after a leader's crash. An election by timeout
/// takes longer; the client should then try other MDMs.
pub(super) const ELECTION_WAIT: Duration = Duration::from_millis(300);
/// The initial backoff, doubled on each retry, while a new leader waits for a quorum to acknowledge its first append.
pub(super) const QUORUM_ACK_BACKOFF: Duration = Duration::from_millis(3);

/// Enough for the most servers and clients that a cluster may have, with a reserve for all other callers.
const DEFAULT_CONNECTIONS: usize = 2 * (limits::MAX_SDS + limits::MAX_SDCS) + 4_096;

/// Concurrency limits of one MDM. Excess requests are refused with a retry delay. Raft has its own port and threads and
/// is not affected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    /// Client connections. Every SDS and SDC has two to the leader, and each takes a file descriptor.
    pub connections: usize,
    /// Raft proposals in flight. One log sync commits a few hundred; a much longer queue would only make clients time
    /// out.
    pub proposals: usize,
    /// The maximum number of metadata reads that an MDM's API serves concurrently.
    pub reads: usize,
    /// Caps the size from which the shares of sessions, credentials and map watches follow. Not a setting: only tests
    /// lower it, to reach a share cheaply.
    #[serde(skip)]
    pub shared_rows: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { connections: DEFAULT_CONNECTIONS, proposals: MAX_PROPOSALS, reads: 8_192, shared_rows: usize::MAX }
    }
}

/// What all services of one MDM share. Clones are handles of the same.
#[derive(Clone)]
pub(crate) struct Mdm(Arc<Inner>);

struct Inner {
    cluster: ClusterId,
    addresses: Addresses,
    group: RaftGroup,
    feed: MapFeed,
    liveness: Liveness,
    reports: Reports,
    shutdown: Shutdown,
    restart: Shutdown,
    /// Limits the number of metadata reads that this MDM's API serves concurrently.
    reads: Semaphore,
    shares: ShareTables,
    session_permits: SessionPermits,
    denied_requests: DeniedRequests,
    layer_support: LayerSupport,
    /// Users' commands share it, and the start of an internal snapshot barrier has it alone.
    barrier_turns: tokio::sync::RwLock<()>,
    /// A per-process key from which secrets are derived, so that a retried request gets the same secret.
    salt: hmac::Key,
}

impl Mdm {
    /// Starts the feed of the cluster map. The feed, open streams and the services' tasks end on `shutdown`.
    pub(crate) fn start(group: &RaftGroup, addresses: Addresses, limits: Limits, shutdown: Shutdown) -> Self {
        Self(Arc::new(Inner {
            cluster: group.identity().cluster,
            addresses,
            group: group.clone(),
            feed: MapFeed::start(group.clone(), shutdown.clone()),
            liveness: Liveness::default(),
            reports: Reports::default(),
            shutdown,
            restart: Shutdown::new(),
            reads: Semaphore::new(limits.reads),
            shares: ShareTables::new(limits),
            session_permits: SessionPermits::default(),
            denied_requests: DeniedRequests::default(),
            layer_support: LayerSupport::default(),
            barrier_turns: tokio::sync::RwLock::default(),
            salt: hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>()),
        }))
    }

    pub(super) fn reads(&self) -> &Semaphore {
        &self.0.reads
    }

    pub(super) fn denied_requests(&self) -> &DeniedRequests {
        &self.0.denied_requests
    }

    pub(super) fn layer_support(&self) -> &LayerSupport {
        &self.0.layer_support
    }

    pub(crate) fn addresses(&self) -> &Addresses {
        &self.0.addresses
    }

    pub(crate) fn cluster(&self) -> ClusterId {
        self.0.cluster
    }

    pub(crate) fn group(&self) -> &RaftGroup {
        &self.0.group
    }

    pub(crate) fn feed(&self) -> &MapFeed {
        &self.0.feed
    }

    pub(crate) fn liveness(&self) -> &Liveness {
        &self.0.liveness
    }

    /// Returns the health reports that this MDM has received as leader.
    pub(crate) fn reports(&self) -> &Reports {
        &self.0.reports
    }

    /// Returns the heartbeat and health report data, which is current only on the leader.
    pub(crate) fn soft_state(&self) -> SoftState<'_> {
        let is_leader = self.group().leader().get().is_leader;
        SoftState { reports: &self.0.reports, liveness: &self.0.liveness, now: self.log_time(), is_leader }
    }

    pub(super) fn shares(&self) -> &ShareTables {
        &self.0.shares
    }

    pub(super) fn session_permits(&self) -> &SessionPermits {
        &self.0.session_permits
    }

    /// Returns the signal that this MDM must restart, to open a new store.
    pub(crate) fn restart(&self) -> &Shutdown {
        &self.0.restart
    }

    pub(super) fn barrier_turns(&self) -> &tokio::sync::RwLock<()> {
        &self.0.barrier_turns
    }

    pub(super) fn salt(&self) -> &hmac::Key {
        &self.0.salt
    }

    pub(crate) fn shutdown(&self) -> &Shutdown {
        &self.0.shutdown
    }

    /// Runs `task` once for each term in which this MDM is the leader, and `step_down` after each. Returns at shutdown.
    pub(super) async fn while_leader<F: Future<Output = ()>>(&self, task: impl Fn() -> F, step_down: impl Fn()) {
        let mut leader = self.group().leader();
        let terms = async {
            while let Ok(term) = leader.wait_for(|view| view.is_leader).await.map(|view| view.term) {
                tokio::select! {
                    _ = leader.wait_for(|view| !view.is_leader || view.term != term) => {}
                    () = task() => {}
                }
                step_down();
            }
        };
        self.shutdown().run_until_cancelled(terms).await;
    }

    /// Returns this MDM's current log time, the cluster clock that advances with the Raft log.
    pub(crate) fn log_time(&self) -> LogTime {
        self.group().log_time()
    }

    /// Reads the local state without a read barrier. It includes every command whose proposal through this MDM has
    /// returned.
    pub(crate) fn read_local<T>(&self, f: impl FnOnce(&State) -> T) -> T {
        self.group().read_stale(f).1
    }

    /// Like [`read_local`](Self::read_local), but on a copy, which does not block apply.
    pub(crate) fn read_local_copy<T>(&self, f: impl FnOnce(&State) -> T) -> T {
        f(&self.read_local(State::clone))
    }

    /// Returns the term if this MDM is the leader and in contact with a quorum; otherwise a not-leader error.
    pub(crate) fn require_leader(&self) -> Result<u64, Status> {
        self.group().leader_term().ok_or_else(|| self.not_leader())
    }

    /// Like [`require_leader`](Self::require_leader), but first waits for an election in progress, so that servers and
    /// clients need not poll for its result.
    pub(crate) async fn await_leader(&self) -> Result<u64, Status> {
        if let Some(term) = self.group().leader_term() {
            return Ok(term);
        }
        // An MDM that has lost contact with the quorum would only keep the caller from trying the others.
        if self.group().since_quorum_contact() < MAX_QUORUM_ACK_AGE {
            let elected = async {
                let view = self.group().leader().wait_for(|view| view.leader.is_some()).await;
                if let Some(view) = view.ok().filter(|view| view.is_leader) {
                    self.0.liveness.wait_for_reset(view.term).await;
                }
            };
            drop(tokio::time::timeout(ELECTION_WAIT, elected).await);
        }
        self.require_leader()
    }

    /// Like [`require_leader`](Self::require_leader), but also requires an applied entry of the current term: until
    /// then a new leader may lack its predecessor's last entries. Use it before a final refusal for something missing
    /// from the state.
    pub(super) fn require_caught_up_leader(&self) -> Result<(), Status> {
        if self.group().has_applied_term(self.require_leader()?) { Ok(()) } else { Err(self.not_leader()) }
    }

    /// Returns the log time (the Raft log's clock) from which servers extrapolate to expire IO tokens (safety rule
    /// S20). It is valid only on a leader in contact with a quorum, so leadership is checked after the clock is read.
    pub(crate) fn leader_log_time(&self, term: u64) -> Result<LogTime, Status> {
        let now = self.log_time();
        if self.require_leader()? == term { Ok(now) } else { Err(self.not_leader()) }
    }

    pub(crate) fn not_leader(&self) -> Status {
        let view = self.group().leader().get();
        let (id, address) = view.leader.filter(|_| !view.is_leader).map(|l| (l.id, l.api_address)).unzip();
        grpc_error_status::not_leader(&LeaderHint { id, address, term: view.term })
    }

    /// Waits until `deadline` for a leader. Returns `Ok` if this MDM is elected, so that the request is retried here. A
    /// leadership transfer takes tens of milliseconds, less than the backoff of a client that searches for the leader.
    pub(super) async fn wait_for_election(&self, deadline: Instant, backoff: &mut Duration) -> Result<(), Status> {
        let me = self.group().identity().node;
        let mut leader = self.group().leader();
        let elected =
            leader.wait_for(|view| view.is_leader || view.leader.as_ref().is_some_and(|leader| leader.id != me));
        let leading = matches!(tokio::time::timeout_at(deadline, elected).await, Ok(Ok(view)) if view.is_leader);
        if !leading || Instant::now() >= deadline {
            return Err(self.not_leader());
        }
        // Elected, but not yet acknowledged by a quorum. Many requests may wait here, so back off exponentially to
        // avoid monopolizing the Raft thread.
        tokio::time::sleep(*backoff).await;
        *backoff *= 2;
        Ok(())
    }
}
