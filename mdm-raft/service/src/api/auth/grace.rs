//! The leader's task that keeps the terms of the grace current, and tells the other waits for IO tokens when no token
//! has the grace any more (safety rule S41). The decisions are in [`pflex_common::grace`].

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use pflex_common::{
    clock::MonotonicTime,
    display::format_duration,
    grace::{Attestation, Fence, Obstacle, Terms},
};
use pflex_mdm_core::{
    command::{Body, proto},
    health::{Code, Finding, Object},
    state::{
        State,
        model::{GRACE_EVENT, Setting},
    },
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    id_in_place_of_name,
    ids::{LogTime, Revision, SdsId},
    pb::ConfirmOffRequest,
};
use tonic::Status;

use crate::api::{Call, Mdm, error};

const TICK: Duration = Duration::from_millis(500);
/// An operation that waits asks again within this time.
const ASKED_WITHIN: Duration = Duration::from_secs(60);
/// Further servers are counted.
const MAX_NAMED: usize = 16;
const UNDECIDED_POLL: Duration = Duration::from_millis(10);
const ISOLATED: &str =
    "the leader reaches no server, although clients do; it renews no token, so that the servers serve on their grace";

/// Keeps the terms of the grace, and knows how long they delay a fence.
#[derive(Clone)]
pub(crate) struct Grace {
    mdm: Mdm,
    /// The leader's soft state. Its lock is taken after that of the replicated state.
    leading: Arc<Mutex<Leading>>,
}

#[derive(Default)]
struct Leading {
    fence: Fence,
    /// Whether the applied state has all terms that earlier leaders announced.
    is_current: bool,
    /// The newest tokens for which an operation has waited longer than usual, and when it last asked.
    delayed: Option<(LogTime, MonotonicTime)>,
}

/// Why an operation must still wait, although the tokens may have expired.
pub(in crate::api) struct Delay {
    pub(in crate::api) left: Duration,
    /// The cause and the remedy; empty if the leader reaches enough servers.
    pub(in crate::api) why: String,
}

impl Grace {
    pub(in crate::api) fn new(mdm: &Mdm) -> Self {
        Self { mdm: mdm.clone(), leading: Arc::default() }
    }

    pub(in crate::api) async fn run(self) {
        self.mdm.while_leader(|| self.lead(), || *self.lock() = Leading::default()).await;
    }

    async fn lead(&self) {
        // A report may have been recorded just after the last step-down.
        *self.lock() = Leading::default();
        while self.mdm.group().read_barrier().await.is_err() {
            tokio::time::sleep(TICK / 10).await;
        }
        loop {
            let log_time = self.mdm.log_time();
            if let Some(update) = self.mdm.read_local(|state| self.tick(state, log_time)) {
                // After a failure, the next tick proposes it again.
                drop(self.mdm.propose_own(Body::UpdateGrace(update)).await);
            }
            if let Some(event) = self.mdm.read_local(|state| self.event(state, log_time)) {
                drop(self.mdm.propose_own(Body::RecordEvent(event)).await);
            }
            tokio::time::sleep(TICK).await;
        }
    }

    /// Records a server's heartbeat, or with `None` that the server attests nothing until its next one.
    pub(in crate::api) fn record(&self, server: SdsId, attestation: Option<Attestation>, log_time: LogTime) {
        self.lock().fence.record(server, attestation, log_time, MonotonicTime::now());
    }

    /// Returns why a token that was issued by `issued_by` may still have the grace.
    pub(in crate::api) fn delay(&self, state: &State, issued_by: LogTime) -> Option<Delay> {
        let mut leading = self.lock();
        let now = MonotonicTime::now();
        if !leading.is_current {
            return Some(Delay { left: TICK, why: String::new() });
        }
        let length = Duration::from_secs(state.settings().get(Setting::GraceLength));
        if state.is_recovering() && !length.is_zero() {
            let why = "servers that have not joined the restored cluster may serve on their grace; start them, or run \
                       `pflex cluster end-recovery --without`";
            return Some(Delay { left: length, why: why.to_owned() });
        }
        let obstacle = leading.fence.obstacle(&terms(state), issued_by, now)?;
        if obstacle.unheard.is_empty() {
            return Some(Delay { left: obstacle.left, why: String::new() });
        }
        let newest = leading.delayed.filter(|(_, at)| now.since(*at) < ASKED_WITHIN).map(|(newest, _)| newest);
        leading.delayed = Some((issued_by.max(newest.unwrap_or_default()), now));
        let (cause, remedy) = explain(state, &obstacle);
        Some(Delay { left: obstacle.left, why: format!("{cause}; {remedy}") })
    }

    /// Like [`delay`](Self::delay), for all tokens that a silent server accepts.
    pub(in crate::api) fn delay_of_server(&self, state: &State, server: SdsId) -> Option<Delay> {
        let issued_by = self.lock().fence.newest_token_of(server);
        self.delay(state, issued_by.unwrap_or(LogTime(u64::MAX)))
    }

    /// Returns whether a server has stopped in order, or was confirmed to be off, under this leader.
    pub(in crate::api) fn is_off(&self, server: SdsId) -> bool {
        self.lock().fence.is_off(server)
    }

    pub(in crate::api) fn findings(&self, state: &State) -> Option<Finding> {
        let leading = self.lock();
        let now = MonotonicTime::now();
        if state.auth().grace_terms().is_empty() {
            let mut servers = state.all_sds().filter(|sds| sds.registration.is_some()).peekable();
            let is_supported = servers.peek().is_some() && servers.all(|sds| leading.fence.attests(sds.id));
            let cause = "without a quorum, IO stops within a minute, because the grace is off";
            let notice = Finding::notice(Code::GraceOff, Object::CLUSTER, cause).with_remedy(Code::GraceOff.remedy());
            return (is_supported && state.settings().get(Setting::GraceLength) == 0).then_some(notice);
        }
        let (issued_by, _) = leading.delayed.filter(|(_, at)| now.since(*at) < ASKED_WITHIN)?;
        let obstacle = leading.fence.obstacle(&terms(state), issued_by, now).filter(|it| !it.unheard.is_empty())?;
        let (cause, remedy) = explain(state, &obstacle);
        Some(Finding::warning(Code::FencingDelayed, Object::CLUSTER, cause).with_remedy(remedy))
    }

    fn tick(&self, state: &State, log_time: LogTime) -> Option<proto::UpdateGrace> {
        let mut leading = self.lock();
        let terms = terms(state);
        leading.is_current = true;
        leading.fence.tick(&terms, log_time, MonotonicTime::now());
        let retired_revisions = Vec::from_iter(leading.fence.retired(&terms).iter().map(|revision| revision.get()));
        let is_due = !retired_revisions.is_empty() || state.auth().needs_grace_terms();
        is_due.then_some(proto::UpdateGrace { retired_revisions })
    }

    /// Returns the event for a grace that has just ended, unless a leader has recorded it.
    fn event(&self, state: &State, log_time: LogTime) -> Option<proto::RecordEvent> {
        // The event's command version must not be what rules out a downgrade.
        let terms = terms(state).pop().filter(|it| !it.length.is_zero() && state.has_content_checks())?;
        let began = self.lock().fence.recent_break(&terms, MonotonicTime::now())?;
        let mut since = state.events_after(Revision(0)).rev().take_while(|event| event.at > began);
        if since.any(|event| event.kind == GRACE_EVENT) {
            return None;
        }
        let lasted = Duration::from_secs(log_time.0.saturating_sub(began.0) / 1_000);
        let outcome = if lasted > terms.length { "used up" } else { "relied on" };
        let [lasted, length] = [lasted, terms.length].map(format_duration);
        let what = format!("most servers heard no leader for {lasted}, and {outcome} the grace of {length}");
        let kind = proto::record_event::Kind::Grace.into();
        Some(proto::RecordEvent { kind, object: Object::CLUSTER.to_string(), what, who: None })
    }

    fn lock(&self) -> MutexGuard<'_, Leading> {
        self.leading.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Refuses new tokens while the servers would refuse them, and accept the former ones on their grace.
    pub(super) async fn check_renewal(&self) -> Result<(), Status> {
        if self.mdm.read_local(|state| state.auth().grace_s()) == 0 {
            return Ok(());
        }
        self.mdm.await_leader().await?;
        while self.mdm.liveness().isolation().is_undecided(Instant::now()) {
            tokio::time::sleep(UNDECIDED_POLL).await;
        }
        if self.mdm.liveness().is_isolated() {
            return Err(grpc_error_status::status(Reason::Precondition, ISOLATED));
        }
        Ok(())
    }

    pub(in crate::api) fn isolation_finding(&self) -> Option<Finding> {
        let code = Code::LeaderIsolated;
        let is_isolated = self.mdm.group().leader_term().is_some() && self.mdm.liveness().is_isolated();
        is_isolated.then(|| Finding::critical(code, Object::MDM_GROUP, ISOLATED).with_remedy(code.remedy()))
    }

    /// Takes an administrator's word that servers are switched off.
    pub(in crate::api) async fn confirm_off(&self, call: &Call, request: ConfirmOffRequest) -> Result<(), Status> {
        if request.sds.is_empty() {
            return Err(grpc_error_status::status(Reason::Invalid, "name the servers that are switched off"));
        }
        let find = |state: &State| {
            let servers: Result<Vec<_>, _> = request.sds.iter().map(|name| self.silent_server(state, name)).collect();
            (servers, state.auth().grace_terms().is_empty())
        };
        let (_, (servers, has_no_grace)) = call.read(false, find).await?;
        let servers = servers?;
        // Without a grace, the command would only rule out a downgrade.
        if !has_no_grace {
            let sds_ids = servers.iter().map(|server| server.get()).collect();
            call.propose_once(request.request, Body::ConfirmOff(proto::ConfirmOff { sds_ids })).await?;
        }
        let mut leading = self.lock();
        let now = MonotonicTime::now();
        for server in servers {
            // The server may have started meanwhile.
            if !leading.fence.is_heard(server, now) {
                leading.fence.record(server, None, self.mdm.log_time(), now);
            }
        }
        Ok(())
    }

    fn silent_server(&self, state: &State, name: &str) -> Result<SdsId, Status> {
        let is_attester = |id: &u32| state.auth().grace_terms().iter().any(|terms| terms.witness_ids.contains(id));
        let by_id = id_in_place_of_name::id_of(name).and_then(|id| u32::try_from(id).ok());
        let known = by_id.filter(|id| is_attester(id) || state.sds(SdsId(*id)).is_some()).map(SdsId);
        let id = known.or_else(|| Some(state.sds_by_name(name)?.id)).ok_or_else(|| error::not_found("sds", name))?;
        if self.lock().fence.is_heard(id, MonotonicTime::now()) {
            let what = format!("server {name} is not switched off: it sends heartbeats");
            return Err(grpc_error_status::status(Reason::Precondition, what));
        }
        Ok(id)
    }
}

fn terms(state: &State) -> Vec<Terms> {
    state.auth().grace_terms().iter().map(Terms::from).collect()
}

fn explain(state: &State, Obstacle { unheard, left }: &Obstacle) -> (String, String) {
    let names = Vec::from_iter(unheard.iter().take(MAX_NAMED).map(|id| state.auth().attester_name(*id)));
    let more = unheard.len().checked_sub(MAX_NAMED + 1).map(|more| format!(" and {} more", more + 1));
    let cause = format!(
        "fencing waits for up to {}: the leader reaches fewer than half of the servers, and {}{} may serve on their \
         grace",
        format_duration(Duration::from_secs(left.as_secs())),
        names.join(", "),
        more.unwrap_or_default()
    );
    (cause, format!("start them, or if they are switched off, run `pflex sds confirm-off {}`", names.join(" ")))
}
