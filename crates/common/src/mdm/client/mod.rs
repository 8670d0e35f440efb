//! The MDM client, which finds the Raft leader and follows it.

mod attempt;
mod detours;
mod leader_search;
mod routing;

use std::{
    collections::HashMap,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use pflex_proto::{
    auth::bearer::Bearer,
    grpc_error_status::{self, Reason},
    ids::{ClientId, ClusterGeneration, ClusterId},
    mdm_history_position::HistoryPosition,
    pb::{HistoryPoint, NetworkTable, OpenClientRequest, RequestId},
    rpc,
};
use prost::Message;
use rand::RngExt as _;
use tokio::time::Instant;
use tonic::{
    Request, Response, Status,
    client::Grpc,
    codegen::http::uri::PathAndQuery,
    metadata::{Ascii, MetadataValue},
    transport::Channel,
};

pub use self::leader_search::LeaderSearch;
use self::{
    attempt::{Attempt, ReplySlot, WriteAttempt},
    detours::Detours,
};
use super::{
    MdmError,
    call_metadata::Connection,
    exactly_once_session::Session,
    retry_policy::{FailureKind, classify, is_overloaded},
    rollback_detection::History,
};
use crate::{
    durable_file,
    net::{Endpoint, TlsContext},
};

/// The pause after an overloaded MDM's reply that specifies none.
const OVERLOAD_PAUSE: Duration = Duration::from_millis(20);
/// After this long without a reply, a probe checks whether the MDM can be reached at all.
const PROBE_AFTER: Duration = Duration::from_millis(300);

/// The overall and per-attempt timeouts of a call to the MDMs.
#[derive(Clone, Copy, Debug)]
pub struct CallTimeouts {
    /// The timeout for the whole call to the MDMs, including retries.
    pub deadline: Duration,
    /// The timeout for one attempt: a hung MDM leader must not use up the whole deadline.
    pub attempt: Duration,
}

impl CallTimeouts {
    /// Creates timeouts for an MDM call, with this overall deadline and 1.5 s per attempt.
    pub const fn within(deadline: Duration) -> Self {
        Self { deadline, attempt: Duration::from_millis(1_500) }
    }
}

/// An MDM client that finds the leader by trying members and following redirects. Cheap to clone; clones share one
/// session.
///
/// It starts with the configured members and switches to the current membership on [`MdmClient::learn_members`]. The
/// configured members are added back when none of those answers.
#[derive(Clone, Debug)]
pub struct MdmClient {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    name: Arc<str>,
    tls: TlsContext,
    configured: Vec<Endpoint>,
    /// The file in which the MDM addresses learned from the cluster are kept for the next start.
    members_file: Option<PathBuf>,
    state: Mutex<State>,
    /// The newest cluster revision that this process has seen, by which rolled-back MDMs are detected.
    history: History,
    detours: Detours,
    /// The MDM session that deduplicates retried writes. Locked across the await, so that concurrent first writes open
    /// one session, not many.
    session: tokio::sync::Mutex<Option<Session>>,
}

#[derive(Debug, Default)]
struct State {
    /// The addresses of the MDMs; empty only if none were configured.
    members: Vec<Endpoint>,
    /// The Raft log index at which the known list of MDMs was current; 0 for the configured list.
    members_as_of: u64,
    cluster: Option<ClusterId>,
    /// The newest cluster generation seen, which each restore from backup raises; 0 if none.
    generation: ClusterGeneration,
    channels: HashMap<Endpoint, Channel>,
    leader: Option<Endpoint>,
    /// The MDM that most recently failed to answer, and when.
    unreachable: Option<(Endpoint, Instant)>,
    token: Option<MetadataValue<Ascii>>,
    next_index: usize,
    /// An MDM session in which a request will never be answered. The MDM may drop stored replies only below the oldest
    /// unanswered request, so it would have to keep all later ones. The next write therefore opens another session.
    abandoned: Option<ClientId>,
}

/// Guard for an MDM request in flight. If dropped unanswered, after a timeout or cancellation, it abandons the
/// deduplication session.
struct RequestGuard<'a> {
    shared: &'a Shared,
    request: RequestId,
    answered: bool,
}

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        if !self.answered {
            let mut state = self.shared.state.lock().expect("no code panics while it holds this lock");
            state.abandoned = Some(ClientId(self.request.client_id));
        }
    }
}

/// Whether an MDM call only reads or also changes the cluster's state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CallKind {
    Read,
    Write,
}

/// Maximum number of times that the per-attempt timeout of a read from the MDM is doubled.
const MAX_TIMEOUT_DOUBLINGS: u32 = 6;

impl MdmClient {
    /// The file in a data directory that lists the last known MDMs.
    pub const MEMBERS_FILE: &str = "mdms";

    /// Creates a client. `name` identifies the caller in the audit log; `members` is the configured list.
    pub fn new(name: impl Into<String>, members: Vec<Endpoint>, tls: &TlsContext) -> Self {
        Self::build(name.into(), members, None, tls.clone())
    }

    /// Like [`new`](Self::new), but persists learned members in `members_file`, so that a restart finds the cluster
    /// even if all configured members were replaced. An unreadable file is ignored. The sibling file `followed` stores
    /// the newest history point, to detect rolled-back MDMs (safety rule S18).
    pub fn with_members_file(
        name: impl Into<String>,
        members: Vec<Endpoint>,
        members_file: PathBuf,
        tls: &TlsContext,
    ) -> Self {
        Self::build(name.into(), members, Some(members_file), tls.clone())
    }

    /// Returns the TLS context of this client's connections to the MDMs.
    pub fn tls(&self) -> &TlsContext {
        &self.shared.tls
    }

    fn build(name: String, configured: Vec<Endpoint>, members_file: Option<PathBuf>, tls: TlsContext) -> Self {
        let remembered = members_file.as_deref().map(load_members).unwrap_or_default();
        if let Some(dir) = members_file.as_deref().and_then(Path::parent) {
            tls.networks().load(dir);
        }
        let members = if remembered.is_empty() { configured.clone() } else { union(remembered, &configured) };
        // Start at a random MDM, to spread the watchers of the cluster map across the MDMs.
        let next_index = rand::rng().random_range(0..members.len().max(1));
        let state = Mutex::new(State { members, next_index, ..State::default() });
        let session = tokio::sync::Mutex::default();
        let history =
            History::open(members_file.as_deref().map(|members_file| members_file.with_file_name("followed")));
        let name = name.into();
        let detours = Detours::default();
        Self { shared: Arc::new(Shared { name, tls, configured, members_file, state, history, detours, session }) }
    }

    /// Like [`read`](Self::read), with the same request in each attempt.
    pub async fn call<In: Message, Out: Message + Default>(
        &self,
        timeouts: CallTimeouts,
        method: rpc::Method<In, Out>,
        request: &In,
    ) -> Result<Out, MdmError> {
        let reply = self.call_encoded(timeouts, method.path, request.encode_to_vec().into()).await?;
        rpc::decode(reply).map_err(|status| MdmError::Refused(status.into()))
    }

    fn call_encoded(
        &self,
        timeouts: CallTimeouts,
        path: &'static str,
        request: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, MdmError>> {
        Box::pin(self.read(timeouts, move |connection| {
            let mut client = Grpc::new(connection);
            let request = Request::new(request.clone());
            async move {
                client.ready().await.map_err(|error| Status::unknown(format!("Service was not ready: {error}")))?;
                client.unary(request, PathAndQuery::from_static(path), rpc::Raw).await
            }
        }))
    }

    /// Adopts the members that the process's main client has saved, for a client that follows no cluster map.
    pub async fn learn_saved_members(&self, data_dir: &Path) {
        self.learn_members(0, load_members(&data_dir.join(Self::MEMBERS_FILE))).await;
    }

    /// Records the list of MDMs as of Raft log index `as_of`. An older list comes from a lagging or removed MDM and is
    /// ignored.
    pub async fn learn_members(&self, as_of: u64, members: Vec<Endpoint>) {
        {
            let mut state = self.state();
            if members.is_empty() || as_of < state.members_as_of {
                return;
            }
            state.members_as_of = as_of;
            if state.members == members {
                return;
            }
            state.members.clone_from(&members);
        }
        let Some(members_file) = self.shared.members_file.clone() else { return };
        let written = tokio::task::spawn_blocking(move || {
            let lines: String = members.iter().map(|member| format!("{member}\n")).collect();
            durable_file::replace(&members_file, lines.as_bytes())
        });
        // Failing to save the list of MDMs is not fatal: the file is read only at startup, which also has the
        // configured MDMs.
        if let Ok(Err(error)) = written.await {
            tracing::warn!("cannot save the list of MDMs: {error}: {}", error.io());
        }
    }

    /// Records which servers and MDMs have several networks, and saves that beside the list of MDMs.
    pub(crate) async fn learn_networks(&self, table: NetworkTable) {
        let networks = self.tls().networks().clone();
        let file = self.shared.members_file.as_deref();
        let (true, Some(dir)) = (networks.learn(table), file.and_then(Path::parent).map(Path::to_owned)) else {
            return;
        };
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || networks.save(&dir)).await {
            tracing::warn!("cannot save the list of networks: {error}: {}", error.io());
        }
    }

    /// Sets the login token or API key for later calls, and drops the MDM session, which belongs to the previous
    /// caller.
    pub async fn set_token(&self, token: Option<&Bearer>) {
        let token = token.map(|token| {
            let mut value = MetadataValue::try_from(token.header()).expect("hexadecimal digits are ASCII");
            value.set_sensitive(true);
            value
        });
        self.state().token = token;
        *self.shared.session.lock().await = None;
    }

    /// Sets the cluster id that is sent with later calls to the MDMs.
    pub fn set_cluster(&self, cluster: ClusterId) {
        self.state().cluster = Some(cluster);
        self.shared.history.set_cluster(cluster);
        self.set_generation(self.shared.history.generation());
    }

    /// Records a cluster revision reported by an MDM of this generation. Later calls carry it, and MDMs that were
    /// rolled back to before it refuse them (safety rule S18).
    pub fn observe_history(&self, generation: ClusterGeneration, point: &HistoryPoint) {
        self.shared.history.advance(HistoryPosition::from_message(generation, point));
    }

    /// Saves the newest cluster revision seen as it advances, until the future is dropped.
    pub async fn persist_history(&self) {
        self.shared.history.persist().await;
    }

    /// Sets the cluster generation sent with MDM calls, which each restore from backup raises; ignores an older one.
    pub fn set_generation(&self, generation: ClusterGeneration) {
        let mut state = self.state();
        state.generation = state.generation.max(generation);
    }

    /// Like [`set_generation`](Self::set_generation), for one that an MDM has reported. A daemon keeps it through
    /// restarts (safety rule S39).
    pub async fn raise_generation(&self, generation: ClusterGeneration) {
        self.set_generation(generation);
        self.shared.history.raise_generation(generation).await;
    }

    /// Returns how many milliseconds ago this process last followed MDMs from before `generation`, if it knows.
    pub fn since_generation_before(&self, generation: ClusterGeneration) -> Option<u64> {
        self.shared.history.since_generation_before(generation)
    }

    /// Records that this server serves on its grace, which counts as following the present MDMs (safety rule S39).
    pub fn record_grace_use(&self) {
        self.shared.history.renew();
    }

    /// Returns the newest cluster generation seen, which each restore from backup raises; 0 if none.
    pub fn generation(&self) -> ClusterGeneration {
        self.state().generation
    }

    /// Returns the addresses of the MDMs, as last known.
    pub fn members(&self) -> Vec<Endpoint> {
        self.state().members.clone()
    }

    /// Makes a read-only call on the leader.
    ///
    /// # Errors
    /// See [`MdmError`]; never `Unknown`.
    pub async fn read<T, F, Fut>(&self, timeouts: CallTimeouts, call: F) -> Result<T, MdmError>
    where
        T: Send,
        F: Fn(Connection) -> Fut + Sync,
        Fut: Future<Output = Result<Response<T>, Status>> + Send,
    {
        let answer = ReplySlot::default();
        match self.retry_loop(timeouts, CallKind::Read, &|connection| answer.capture(call(connection))).await {
            Ok(()) => Ok(answer.take()),
            Err(MdmError::Unknown { waited, last }) => {
                Err(MdmError::NoLeader { members: self.member_list(), waited, last: Some(last) })
            }
            Err(other) => Err(other),
        }
    }

    /// Makes a mutating call, which executes exactly once however often it is resent.
    ///
    /// # Errors
    /// See [`MdmError`].
    pub async fn write<T, F, Fut>(&self, timeouts: CallTimeouts, call: F) -> Result<T, MdmError>
    where
        T: Send,
        F: Fn(Connection, RequestId) -> Fut + Sync,
        Fut: Future<Output = Result<Response<T>, Status>> + Send,
    {
        let answer = ReplySlot::default();
        self.write_once(timeouts, &|connection, request| answer.capture(call(connection, request))).await?;
        Ok(answer.take())
    }

    async fn write_once(&self, timeouts: CallTimeouts, call: &WriteAttempt<'_>) -> Result<(), MdmError> {
        let started = Instant::now();
        loop {
            let left = CallTimeouts { deadline: timeouts.deadline.saturating_sub(started.elapsed()), ..timeouts };
            let request = self.begin_request(left).await?;
            let mut unanswered = RequestGuard { shared: &self.shared, request, answered: false };
            let outcome = self.retry_loop(left, CallKind::Write, &|connection| call(connection, request)).await;
            unanswered.answered = !matches!(outcome, Err(MdmError::Unknown { .. }));
            drop(unanswered);
            let mut session = self.shared.session.lock().await;
            let ours = session.as_mut().filter(|session| session.client() == ClientId(request.client_id));
            match &outcome {
                // The MDM session had expired before this request arrived. Nothing was executed, so retry in a new
                // session.
                Err(error @ MdmError::Refused(_)) if error.reason() == Some(Reason::SessionExpired) => {
                    if ours.is_some() {
                        *session = None;
                    }
                    if started.elapsed() < timeouts.deadline {
                        continue;
                    }
                }
                Err(MdmError::Unknown { .. }) => {}
                Ok(()) | Err(MdmError::Refused(_) | MdmError::NoLeader { .. }) => {
                    if let Some(session) = ours {
                        session.complete(request);
                    }
                }
            }
            return outcome;
        }
    }

    async fn begin_request(&self, timeouts: CallTimeouts) -> Result<RequestId, MdmError> {
        let mut session = self.shared.session.lock().await;
        let abandoned = self.state().abandoned.take();
        if abandoned.is_some() && session.as_ref().map(Session::client) == abandoned {
            *session = None;
        }
        let open = match session.as_mut() {
            Some(open) => open,
            None => {
                let request = OpenClientRequest { name: self.shared.name.to_string() };
                let opened = self.call(timeouts, rpc::Sessions::open_client, &request).await?;
                session.insert(Session::new(ClientId(opened.client_id)))
            }
        };
        Ok(open.begin())
    }

    async fn retry_loop(&self, timeouts: CallTimeouts, kind: CallKind, call: &Attempt<'_>) -> Result<(), MdmError> {
        let started = Instant::now();
        let mut search = LeaderSearch::for_call(self);
        let mut ambiguous = false;
        let mut last: Option<Box<Status>> = None;
        let mut silent = 0_u32;
        let mut asked = Vec::new();
        let mut leaderless = false;
        loop {
            let left = timeouts.deadline.saturating_sub(started.elapsed());
            if left.is_zero() {
                break;
            }
            // Extend the timeout after each expiry: listing half a million volumes, or hashing a password on a busy MDM,
            // could otherwise never finish. A write's grows later and less, so that it soon leaves a frozen leader.
            let longer = match kind {
                CallKind::Read => 1 << silent,
                CallKind::Write => 1 << silent.saturating_sub(1).min(2),
            };
            let within = (timeouts.attempt * longer).min(left);
            let (endpoint, connection) = self.leader_guess_within(Some(within));
            let answer = tokio::select! {
                biased;
                answer = tokio::time::timeout(within, call(connection)) => {
                    answer.unwrap_or_else(|_| Err(Status::deadline_exceeded(format!("{endpoint} did not answer"))))
                }
                error = self.until_unreachable(&endpoint, PROBE_AFTER) => Err(error),
            };
            let error = match answer {
                Ok(()) => {
                    self.state().leader = Some(endpoint);
                    return Ok(());
                }
                Err(error) => error,
            };
            // The channel and the MDM enforce the same timeout, and report "cancelled" if their timer fires first.
            if matches!(error.code(), tonic::Code::DeadlineExceeded | tonic::Code::Cancelled) {
                silent = (silent + 1).min(MAX_TIMEOUT_DOUBLINGS);
                // The deadline cut this attempt short, so it does not contradict the leader's last answer.
                if kind == CallKind::Read && within < timeouts.attempt && last.as_deref().is_some_and(is_overloaded) {
                    break;
                }
            }
            let failure_kind = classify(&error, OVERLOAD_PAUSE);
            // Once an earlier attempt may have been executed, "session expired" no longer means "not executed".
            let expired_after_ambiguous =
                ambiguous && grpc_error_status::reason(&error) == Some(Reason::SessionExpired);
            match failure_kind {
                FailureKind::Final if !expired_after_ambiguous => return Err(MdmError::Refused(Box::new(error))),
                FailureKind::Final => {
                    return Err(MdmError::Unknown { waited: started.elapsed(), last: Box::new(error) });
                }
                FailureKind::NotExecuted => {}
                FailureKind::Ambiguous => ambiguous = true,
                FailureKind::Overloaded(asked) => {
                    // Retry an overloaded MDM if it is the known leader; otherwise move on to another.
                    self.handle_overload(&endpoint);
                    last = Some(Box::new(error));
                    // Wait at least as long as the overloaded MDM asked, with jitter.
                    let jittered = asked.mul_f64(rand::rng().random_range(1.0..2.0));
                    tokio::time::sleep(jittered.min(timeouts.deadline.saturating_sub(started.elapsed()))).await;
                    continue;
                }
            }
            if grpc_error_status::reason(&error) == Some(Reason::NotLeader) {
                leaderless = hinted_leader(&error).is_none();
            }
            let pause = search.record_failure(&endpoint, &error);
            asked = union(asked, &[endpoint]);
            // A redirect would hide why the leader itself failed.
            if last.is_none() || hinted_leader(&error).is_none() {
                last = Some(Box::new(error));
            }
            if !pause.is_zero() {
                tokio::time::sleep(pause.min(timeouts.deadline.saturating_sub(started.elapsed()))).await;
            }
        }
        let waited = started.elapsed();
        // Blame a certificate only if no MDM reported a missing leader and no write may have arrived.
        let may_blame_certificate = !leaderless && (kind == CallKind::Read || !ambiguous);
        if let Some(problem) = self.tls().certificate_problem(&asked).filter(|_| may_blame_certificate) {
            let mut last = Box::new(Status::unavailable("the TLS handshake failed"));
            last.set_source(Arc::new(problem));
            return Err(MdmError::NoLeader { members: self.member_list(), waited, last: Some(last) });
        }
        match last {
            // The call timed out although the MDM leader was reachable: it was overloaded.
            Some(last) if is_overloaded(&last) && (kind == CallKind::Read || !ambiguous) => {
                Err(MdmError::Refused(last))
            }
            Some(last) if ambiguous => Err(MdmError::Unknown { waited, last }),
            last => Err(MdmError::NoLeader { members: self.member_list(), waited, last }),
        }
    }

    /// Handles an MDM's overload reply: keeps the cached MDM leader only if it is `endpoint`.
    fn handle_overload(&self, endpoint: &Endpoint) {
        let mut state = self.state();
        if state.leader.as_ref() != Some(endpoint) {
            state.leader = None;
        }
    }

    /// Adds the configured MDMs back to the list, when the learned ones yield no leader.
    fn add_configured_members(&self) {
        let mut state = self.state();
        let known = std::mem::take(&mut state.members);
        state.members = union(known, &self.shared.configured);
    }

    /// Returns the addresses of the MDMs for a message.
    pub fn member_list(&self) -> String {
        self.state().members.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    }

    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        self.shared.state.lock().expect("no code panics while it holds this lock")
    }
}

/// Loads the MDM addresses that a daemon has saved; none if the file is unreadable.
pub fn load_members(members_file: &Path) -> Vec<Endpoint> {
    let bytes = durable_file::read_if_exists(members_file).ok().flatten().unwrap_or_default();
    String::from_utf8_lossy(&bytes).lines().filter_map(|line| line.parse().ok()).collect()
}

/// Returns the address of the leader that an MDM's error names.
fn hinted_leader(error: &Status) -> Option<Endpoint> {
    grpc_error_status::leader_hint(error)?.address?.parse().ok()
}

fn union(mut members: Vec<Endpoint>, more: &[Endpoint]) -> Vec<Endpoint> {
    for endpoint in more {
        if !members.contains(endpoint) {
            members.push(endpoint.clone());
        }
    }
    members
}

#[cfg(test)]
mod tests;
