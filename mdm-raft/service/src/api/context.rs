//! The context shared by all services: the Raft group, the leader's soft state, and helpers to propose commands, to
//! read (linearizable or stale) and to refuse requests.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use pflex_common::{
    clock::{MAX_QUORUM_ACK_AGE, wall_ms},
    shutdown::Shutdown,
    telemetry::logs::Reporter,
};
use pflex_mdm_core::{
    command::{ATTRIBUTES_VERSION, Answer, Body, Command, FIRST_VERSION, Outcome, Request, compat, proto},
    state::{State, limits},
};
use pflex_mdm_raft::{EncodedCommand, ProposeError, RaftGroup, ReadError, group::MAX_PROPOSALS};
use pflex_proto::{
    grpc_error_status::{self, LeaderHint, Reason},
    ids::{ClientId, ClientSequence, ClusterId, LogTime, Revision},
    pb::{Addresses, RequestId},
};
use ring::hmac;
use serde::{Deserialize, Serialize};
use tokio::{sync::Semaphore, time::Instant};
use tonic::Status;

use super::{
    alerts::Senders,
    auth::{AuthState, access_control::Caller, grace::Grace, login_throttle::LoginThrottle},
    convert::SoftState,
    dry_run, error,
    health::{comparisons::Comparisons, findings::FirstSeen},
    map_watch::MapFeed,
    middleware,
    nvme::GatewayReports,
    recovery::{former_mdms::FormerMdms, promotion::Freezes, rollback_detection::RollbackDetector},
    sessions::SessionPermits,
    shares::ShareTables,
    snapshot::{barrier::ServerStreams, schedules::Schedules},
    tls::migration_state::TlsMigration,
    transfer_workers::Workers,
    volume::temporary_mappings::TemporaryMappings,
    volume_backup::BackupState,
};
use crate::liveness::{Liveness, Reports};

/// How long a request waits out a leadership transfer or the election after a leader's crash. An election by timeout
/// takes longer; the client should then try other MDMs.
const ELECTION_WAIT: Duration = Duration::from_millis(300);
/// The initial backoff, doubled on each retry, while a new leader waits for a quorum to acknowledge its first append.
const QUORUM_ACK_BACKOFF: Duration = Duration::from_millis(3);
/// How often a request whose commit is slow looks for the outcome of an earlier attempt.
const JOIN_POLL: Duration = Duration::from_millis(100);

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

/// The gRPC services of one MDM. Clones share all state.
#[derive(Clone)]
pub struct Api(Arc<Inner>);

struct Inner {
    cluster: ClusterId,
    group: RaftGroup,
    feed: MapFeed,
    liveness: Liveness,
    reports: Reports,
    shutdown: Shutdown,
    addresses: Addresses,
    log_reporter: Reporter,
    /// Limits the number of metadata reads that this MDM's API serves concurrently.
    reads: Semaphore,
    shares: ShareTables,
    session_permits: SessionPermits,
    /// Serializes Raft membership changes.
    membership_lock: tokio::sync::Mutex<()>,
    freezes: Freezes,
    grace: Grace,
    former_mdms: FormerMdms,
    first_seen: FirstSeen,
    comparisons: Comparisons,
    restart: Shutdown,
    rollback_detector: RollbackDetector,
    auth: AuthState,
    server_streams: ServerStreams,
    temporary_mappings: TemporaryMappings,
    schedules: Schedules,
    alert_senders: Mutex<Senders>,
    backups: BackupState,
    workers: Workers,
    gateway_reports: GatewayReports,
    /// Users' commands share it, and the start of an internal snapshot barrier has it alone.
    barrier_turns: tokio::sync::RwLock<()>,
    login_throttle: Mutex<LoginThrottle>,
    tls_migration: Mutex<TlsMigration>,
    /// A per-process key from which secrets are derived, so that a retried request gets the same secret.
    salt: hmac::Key,
}

impl Api {
    /// Creates the services of an MDM of `cluster` that is reachable at `addresses`. Open streams end on `shutdown`.
    pub fn new(
        (cluster, addresses): (ClusterId, Addresses),
        group: RaftGroup,
        feed: MapFeed,
        liveness: Liveness,
        limits: Limits,
        log_reporter: Reporter,
        shutdown: Shutdown,
    ) -> Self {
        let reports = Reports::default();
        let membership_lock = tokio::sync::Mutex::default();
        let reads = Semaphore::new(limits.reads);
        let freezes = Freezes::default();
        let rollback_detector = RollbackDetector::default();
        Self(Arc::new(Inner {
            cluster,
            group,
            feed,
            liveness,
            reports,
            shutdown,
            addresses,
            log_reporter,
            reads,
            shares: ShareTables::new(limits),
            session_permits: SessionPermits::default(),
            membership_lock,
            freezes,
            grace: Grace::default(),
            rollback_detector,
            former_mdms: FormerMdms::default(),
            first_seen: FirstSeen::default(),
            comparisons: Comparisons::default(),
            restart: Shutdown::new(),
            auth: AuthState::default(),
            server_streams: ServerStreams::default(),
            temporary_mappings: TemporaryMappings::default(),
            schedules: Schedules::default(),
            alert_senders: Mutex::default(),
            backups: BackupState::default(),
            workers: Workers::default(),
            gateway_reports: GatewayReports::default(),
            barrier_turns: tokio::sync::RwLock::default(),
            login_throttle: Mutex::default(),
            tls_migration: Mutex::default(),
            salt: hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>()),
        }))
    }

    pub(super) fn log_reporter(&self) -> &Reporter {
        &self.0.log_reporter
    }

    pub(crate) fn addresses(&self) -> &Addresses {
        &self.0.addresses
    }

    pub(crate) fn membership_lock(&self) -> &tokio::sync::Mutex<()> {
        &self.0.membership_lock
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
    pub fn reports(&self) -> &Reports {
        &self.0.reports
    }

    /// Returns the heartbeat and health report data, which is current only on the leader.
    pub(crate) fn soft_state(&self) -> SoftState<'_> {
        let is_leader = self.0.group.leader().get().is_leader;
        SoftState { reports: &self.0.reports, liveness: &self.0.liveness, now: self.log_time(), is_leader }
    }

    pub(super) fn shares(&self) -> &ShareTables {
        &self.0.shares
    }

    pub(super) fn session_permits(&self) -> &SessionPermits {
        &self.0.session_permits
    }

    pub(super) fn first_seen(&self) -> &FirstSeen {
        &self.0.first_seen
    }

    /// Returns the signal that this MDM must restart, to open a new store.
    pub(crate) fn restart(&self) -> &Shutdown {
        &self.0.restart
    }

    pub(super) fn former_mdms(&self) -> &FormerMdms {
        &self.0.former_mdms
    }

    pub(crate) fn grace(&self) -> &Grace {
        &self.0.grace
    }

    pub(crate) fn freezes(&self) -> &Freezes {
        &self.0.freezes
    }

    /// Returns the detector that tracks callers who have seen newer metadata than this MDM has, a sign that its files
    /// were rolled back.
    pub(crate) fn rollback_detector(&self) -> &RollbackDetector {
        &self.0.rollback_detector
    }

    pub(super) fn auth(&self) -> &AuthState {
        &self.0.auth
    }

    /// Returns the servers' snapshot barrier streams and layer reports (leader only).
    pub(super) fn server_streams(&self) -> &ServerStreams {
        &self.0.server_streams
    }

    pub(super) fn alert_senders(&self) -> &Mutex<Senders> {
        &self.0.alert_senders
    }

    pub(super) fn schedules(&self) -> &Schedules {
        &self.0.schedules
    }

    pub(super) fn backups(&self) -> &BackupState {
        &self.0.backups
    }

    pub(super) fn workers(&self) -> &Workers {
        &self.0.workers
    }

    pub(super) fn gateway_reports(&self) -> &GatewayReports {
        &self.0.gateway_reports
    }

    pub(super) fn barrier_turns(&self) -> &tokio::sync::RwLock<()> {
        &self.0.barrier_turns
    }

    pub(super) fn temporary_mappings(&self) -> &TemporaryMappings {
        &self.0.temporary_mappings
    }

    /// Locks this MDM's login throttling state.
    pub(super) fn login_throttle(&self) -> MutexGuard<'_, LoginThrottle> {
        self.0.login_throttle.lock().expect("no code panics while it holds this lock")
    }

    /// Locks the state of the TLS migration.
    pub(super) fn tls_migration(&self) -> MutexGuard<'_, TlsMigration> {
        self.0.tls_migration.lock().expect("no code panics while it holds this lock")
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

    pub(super) fn comparisons(&self) -> &Comparisons {
        &self.0.comparisons
    }

    /// Returns this MDM's current log time, the cluster clock that advances with the Raft log.
    pub(crate) fn log_time(&self) -> LogTime {
        self.0.group.log_time()
    }

    /// Proposes `body` and waits for its result. With a session's request id it is executed exactly once. Without one
    /// every retry is executed, so the command must be idempotent or compare-and-set.
    pub(crate) async fn propose(&self, request: Option<RequestId>, body: Body) -> Result<(Revision, Answer), Status> {
        self.check_session_owner(request)?;
        super::cluster::content_checks::precede(self, &body).await?;
        let used = self.read_local(|state| state.position().command_version_used);
        let mut backoff = QUORUM_ACK_BACKOFF;
        let body = if used < ATTRIBUTES_VERSION { self.in_supported_format(body).await? } else { body };
        if body.since() > used.max(FIRST_VERSION) {
            // An MDM that is elected while the request waits must not skip the check.
            if !self.0.group.leader().get().is_leader {
                self.wait_for_election(Instant::now() + ELECTION_WAIT, &mut backoff).await?;
            }
            self.members().require_command_version(body.since()).await?;
        }
        self.stop_dry_run_at(&body).await?;
        let stale_namespace = self.stale_namespace(&body).await?;
        if let Some(note) = self.unrecorded_layer_support(&body).or(stale_namespace) {
            Box::pin(self.propose(None, note)).await?;
        }
        let _turn = self.user_turn(&body).await?;
        let command = match request {
            Some(id) if id.client_id != 0 => Command::once(request_of(id), wall_ms(), body),
            Some(_) | None => Command::internal(wall_ms(), body),
        };
        let command = EncodedCommand::from(command.in_project(Caller::project()));
        let _share = self.0.shares.proposals.take(Caller::current_holder().as_ref())?;
        let deadline = Instant::now() + ELECTION_WAIT;
        let outcome = loop {
            middleware::check_deadline()?;
            match self.propose_or_join(&command).await {
                Ok(outcome) => break outcome,
                // No leader is known and the command was not appended to the Raft log, so a retry is safe.
                Err(ProposeError::NotLeader { leader: None, .. }) => {
                    self.wait_for_election(deadline, &mut backoff).await?
                }
                Err(error) => return Err(error::from_propose(error)),
            }
        };
        let revision = Revision(outcome.revision);
        match outcome.result {
            Some(Answer::Error(refusal)) => Err(error::from_rejection(&refusal)),
            Some(answer) => Ok((revision, answer)),
            None => Err(grpc_error_status::status(
                Reason::Internal,
                "internal error: the command was applied but returned no result",
            )),
        }
    }

    /// Proposes `command`, but returns as soon as an earlier attempt of it is applied. If a retry waited for its own log
    /// entry, a caller whose attempts are shorter than a commit would never get an answer.
    async fn propose_or_join(&self, command: &EncodedCommand) -> Result<Outcome, ProposeError> {
        let earlier = || {
            let is_leader = command.client_id != 0 && self.0.group.leader().get().is_leader;
            is_leader.then(|| self.read_local(|state| state.sessions().outcome_of_retry(command).cloned())).flatten()
        };
        let mut proposal = std::pin::pin!(self.0.group.propose(command.clone()));
        loop {
            if let Some(outcome) = earlier() {
                return Ok(outcome);
            }
            if let Ok(result) = tokio::time::timeout(JOIN_POLL, &mut proposal).await {
                return result;
            }
        }
    }

    /// Adopts the new format if `body` needs it. While an MDM is too old for that, converts `body` instead.
    async fn in_supported_format(&self, body: Body) -> Result<Body, Status> {
        if !dry_run::is_active() && self.read_local(|state| compat::wants_new_format(state, &body)) {
            match Box::pin(self.propose(None, Body::AdoptFormat(proto::AdoptFormat {}))).await {
                Err(too_old) if grpc_error_status::reason(&too_old) == Some(Reason::Precondition) => {}
                adopted => return adopted.map(|_| body),
            }
        }
        Ok(self.read_local(|state| compat::in_old_format(state, body)))
    }

    /// Like [`propose`](Self::propose), for a user's change, which always runs in a session.
    pub(crate) async fn propose_once(
        &self,
        request: Option<RequestId>,
        body: Body,
    ) -> Result<(Revision, Answer), Status> {
        let session = self.session_for(request).await?;
        self.propose(session.request, body).await
    }

    /// Like [`propose_once`](Self::propose_once), for a command with figures that are remeasured for each attempt.
    /// The state machine rejects such a retry as a different request, so the first outcome is looked up here.
    pub(crate) async fn propose_measured(&self, request: Option<RequestId>, body: Body) -> Result<(), Status> {
        let Err(refusal) = self.propose_once(request, body).await else { return Ok(()) };
        let request = request.filter(|_| grpc_error_status::reason(&refusal) == Some(Reason::Invalid)).map(request_of);
        match request
            .and_then(|it| self.read_local(|state| state.sessions().stored_outcome(it.client, it.sequence).cloned()))
        {
            Some(first) => first.error().map_or(Ok(()), |first| Err(error::from_rejection(first))),
            None => Err(refusal),
        }
    }

    /// Reads the cluster metadata: linearizably, or from this MDM's local copy if `stale` is set.
    pub(crate) async fn read<T>(&self, stale: bool, f: impl FnOnce(&State) -> T) -> Result<(Revision, T), Status> {
        let _share = self.0.shares.reads.take(Caller::current_holder().as_ref())?;
        let Ok(_slot) = self.0.reads.try_acquire() else { return Err(error::too_many_reads()) };
        if stale {
            return Ok(self.0.group.read_stale(f));
        }
        let deadline = Instant::now() + ELECTION_WAIT;
        let mut backoff = QUORUM_ACK_BACKOFF;
        loop {
            middleware::check_deadline()?;
            match self.0.group.read_barrier().await {
                Ok(()) => return Ok(self.0.group.read_stale(f)),
                // openraft keeps naming a dead leader until the election begins.
                Err(ReadError::NotLeader { leader, .. })
                    if leader.is_none() || self.0.group.leader().get().leader.is_none() =>
                {
                    self.wait_for_election(deadline, &mut backoff).await?
                }
                Err(error) => return Err(error::from_read(error)),
            }
        }
    }

    /// Reads the local state without a read barrier. It includes every command whose proposal through this MDM has
    /// returned.
    pub(crate) fn read_local<T>(&self, f: impl FnOnce(&State) -> T) -> T {
        self.0.group.read_stale(f).1
    }

    /// Like [`read`](Self::read), but `f` gets a copy of the state and does not block apply. For every read whose cost
    /// grows with the cluster.
    pub(crate) async fn read_copy<T>(&self, stale: bool, f: impl FnOnce(&State) -> T) -> Result<(Revision, T), Status> {
        let (revision, state) = self.read(stale, State::clone).await?;
        Ok((revision, f(&state)))
    }

    /// Like [`read_local`](Self::read_local), but on a copy, as [`read_copy`](Self::read_copy) is.
    pub(crate) fn read_local_copy<T>(&self, f: impl FnOnce(&State) -> T) -> T {
        f(&self.read_local(State::clone))
    }

    /// Returns the term if this MDM is the leader and in contact with a quorum; otherwise a not-leader error.
    pub(crate) fn require_leader(&self) -> Result<u64, Status> {
        self.0.group.leader_term().ok_or_else(|| self.not_leader())
    }

    /// Like [`require_leader`](Self::require_leader), but first waits for an election in progress, so that servers and
    /// clients need not poll for its result.
    pub(crate) async fn await_leader(&self) -> Result<u64, Status> {
        if let Some(term) = self.0.group.leader_term() {
            return Ok(term);
        }
        // An MDM that has lost contact with the quorum would only keep the caller from trying the others.
        if self.0.group.since_quorum_contact() < MAX_QUORUM_ACK_AGE {
            let elected = async {
                let view = self.0.group.leader().wait_for(|view| view.leader.is_some()).await;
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
        if self.0.group.has_applied_term(self.require_leader()?) { Ok(()) } else { Err(self.not_leader()) }
    }

    /// Returns the log time (the Raft log's clock) from which servers extrapolate to expire IO tokens (safety rule
    /// S20). It is valid only on a leader in contact with a quorum, so leadership is checked after the clock is read.
    pub(crate) fn leader_log_time(&self, term: u64) -> Result<LogTime, Status> {
        let now = self.log_time();
        if self.require_leader()? == term { Ok(now) } else { Err(self.not_leader()) }
    }

    pub(crate) fn not_leader(&self) -> Status {
        let view = self.0.group.leader().get();
        let (id, address) = view.leader.filter(|_| !view.is_leader).map(|l| (l.id, l.api_address)).unzip();
        grpc_error_status::not_leader(&LeaderHint { id, address, term: view.term })
    }

    /// Waits until `deadline` for a leader. Returns `Ok` if this MDM is elected, so that the request is retried here. A
    /// leadership transfer takes tens of milliseconds, less than the backoff of a client that searches for the leader.
    async fn wait_for_election(&self, deadline: Instant, backoff: &mut Duration) -> Result<(), Status> {
        let me = self.0.group.identity().node;
        let mut leader = self.0.group.leader();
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

pub(super) fn request_of(id: RequestId) -> Request {
    Request {
        client: ClientId(id.client_id),
        sequence: ClientSequence(id.sequence),
        low_water: ClientSequence(id.low_water),
    }
}
