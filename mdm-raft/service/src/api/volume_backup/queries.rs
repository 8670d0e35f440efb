//! Relays the requests that need a backup target to one of its workers, because MDMs never contact a target.
//!
//! A query can take longer than a client waits for one attempt. So each call waits briefly and then asks for a retry,
//! which joins the running query. The callers drive the queries; one without a caller expires.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use pflex_common::display::{escape, format_duration};
use pflex_mdm_core::state::model::BackupTarget;
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::{Revision, SdcId},
    pb,
};
use tonic::Status;

use super::{BackupService, BackupState};
use crate::api::{Call, shares::Permit};

/// The maximum number of queries. Each holds an answer of up to 4 MiB.
pub(in crate::api) const MAX_QUERIES: usize = 32;
/// How long one call waits. Below the client's timeout per attempt.
const CALL_WAIT: Duration = Duration::from_secs(1);
/// How long one worker has to answer.
const WORKER_TIMEOUT: Duration = Duration::from_secs(25);
/// How long a query waits for any worker to poll: after an election, all must find the new leader.
const NO_WORKER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a query outlives the last call that waited for it.
const ABANDONED_AFTER: Duration = Duration::from_secs(5);
const RECHECK: Duration = Duration::from_millis(100);
const RETRY_MS: u64 = 10;

/// What a worker does with the target.
#[derive(Clone, PartialEq)]
pub(super) enum Request {
    /// Checks the location and the secrets, and creates the repository if there is none.
    Check,

    List(pb::ListBackupsRequest),
}

/// What a query asks. Calls with equal questions share one query.
#[derive(Clone, PartialEq)]
struct Question {
    target: pb::TargetAccess,
    request: Request,
    workers: Vec<SdcId>,
    /// When the last job ended. A call must not join a query that may have missed that job's result.
    last_job: Revision,
}

/// Why a query has no answer.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Failure {
    NoWorker,
    NotFound(String),
    Worker(SdcId, String),
}

type Answer = Result<pb::ListBackupsReply, Failure>;

struct Query {
    question: Question,
    /// The worker that has the query, and since when.
    worker: Option<(SdcId, Instant)>,
    tried: Vec<SdcId>,
    first_failure: Option<Failure>,
    started: Instant,
    last_polled: Instant,
    /// The calls that are waiting now.
    callers: usize,
    answer: Option<Answer>,
    _share: Permit,
}

/// The leader's running queries.
pub(super) struct Queries {
    next_id: u64,
    running: BTreeMap<u64, Query>,
}

impl Default for Queries {
    /// Ids start at random, so that a worker's late answer to an earlier leader matches no query.
    fn default() -> Self {
        Self { next_id: rand::random_range(1..1 << 62), running: BTreeMap::new() }
    }
}

impl Queries {
    /// Returns the queries that a worker has to answer.
    pub(super) fn assigned_to(&self, sdc: SdcId) -> Vec<pb::TargetQuery> {
        let assigned = self.running.iter().filter(|(_, query)| query.worker.is_some_and(|(worker, _)| worker == sdc));
        let message = |(id, Query { question, .. }): (&u64, &Query)| pb::TargetQuery {
            id: *id,
            target: Some(question.target.clone()),
            list: if let Request::List(list) = &question.request { Some(list.clone()) } else { None },
            ..Default::default()
        };
        assigned.map(message).collect()
    }

    /// Records an answer. Returns whether the query was assigned to the worker that sent it.
    pub(super) fn answer(&mut self, answer: pb::TargetAnswer) -> bool {
        let sdc = SdcId(answer.sdc_id);
        let Some(query) = self.running.get_mut(&answer.query_id) else { return false };
        if query.worker.take_if(|(worker, _)| *worker == sdc).is_none() {
            return false;
        }
        let why = printable(&answer.failure);
        if answer.not_found {
            query.answer = Some(Err(Failure::NotFound(why)));
        } else if why.is_empty() {
            query.answer = Some(Ok(answer.list.unwrap_or_default()));
        } else {
            query.first_failure.get_or_insert(Failure::Worker(sdc, why));
        }
        true
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.running.retain(|_, query| now.saturating_duration_since(query.last_polled) < ABANDONED_AFTER);
    }

    /// Returns the id of the query with this question, which it starts if necessary; `None` if there are too many.
    fn join(&mut self, question: Question, now: Instant, share: impl FnOnce() -> Option<Permit>) -> Option<u64> {
        self.expire(now);
        if let Some((id, query)) = self.running.iter_mut().find(|(_, query)| query.question == question) {
            query.callers += 1;
            return Some(*id);
        }
        if self.running.len() >= MAX_QUERIES {
            return None;
        }
        let _share = share()?;
        self.next_id += 1;
        let worker = None;
        let tried = Vec::new();
        let first_failure = None;
        let answer = None;
        let query = Query {
            question,
            worker,
            tried,
            first_failure,
            started: now,
            last_polled: now,
            callers: 1,
            answer,
            _share,
        };
        self.running.insert(self.next_id, query);
        Some(self.next_id)
    }

    /// Ends a call. The query is dropped once its last caller has the answer.
    fn leave(&mut self, id: u64, has_answer: bool) {
        let Some(query) = self.running.get_mut(&id) else { return };
        query.callers -= 1;
        if has_answer && query.callers == 0 {
            self.running.remove(&id);
        }
    }

    /// Gives a query to the next worker if it needs one, and calls `wake` then. Returns its answer once it has one.
    fn poll(&mut self, id: u64, is_alive: impl Fn(SdcId) -> bool, now: Instant, wake: impl FnOnce()) -> Option<Answer> {
        let query = self.running.get_mut(&id)?;
        query.last_polled = now;
        if let Some((sdc, _)) = query.worker.take_if(|(sdc, since)| !is_alive(*sdc) || now >= *since + WORKER_TIMEOUT) {
            let why = match is_alive(sdc) {
                true => format!("no answer within {}", format_duration(WORKER_TIMEOUT)),
                false => "it stopped before it answered".to_owned(),
            };
            query.first_failure.get_or_insert(Failure::Worker(sdc, why));
        }
        if query.answer.is_none() && query.worker.is_none() {
            let mut candidates = query.question.workers.iter().filter(|sdc| !query.tried.contains(sdc));
            if let Some(sdc) = candidates.find(|sdc| is_alive(**sdc)).copied() {
                query.tried.push(sdc);
                query.worker = Some((sdc, now));
                wake();
            } else if query.first_failure.is_some() || now >= query.started + NO_WORKER_TIMEOUT {
                query.answer = Some(Err(query.first_failure.take().unwrap_or(Failure::NoWorker)));
            }
        }
        query.answer.clone()
    }
}

/// A call that waits for a query. The call may be dropped at any time.
struct Waiting<'a> {
    leading: &'a BackupState,
    id: u64,
    has_answer: bool,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.leading.queries().leave(self.id, self.has_answer);
    }
}

impl BackupService {
    /// Has a worker run a user's request.
    pub(super) async fn query_target(
        &self,
        call: &Call,
        target: &BackupTarget,
        access: pb::TargetAccess,
        request: Request,
    ) -> Result<pb::ListBackupsReply, Status> {
        self.ask_worker(call, target, access, request).await?.map_err(|failure| {
            let (reason, why) = self.describe_failure(target, failure);
            grpc_error_status::status(reason, format!("{}: {why}", target.object()))
        })
    }

    /// Fails with a retryable status while there is no answer.
    async fn ask_worker(
        &self,
        call: &Call,
        target: &BackupTarget,
        access: pb::TargetAccess,
        request: Request,
    ) -> Result<Answer, Status> {
        let last_job =
            self.mdm.read_local(|state| state.backups().finished_backup_jobs().map(|job| job.revision).max());

        let question = Question {
            target: access,
            request,
            workers: target.workers.clone(),
            last_job: last_job.unwrap_or_default(),
        };
        let retry =
            |what: &str| grpc_error_status::overloaded(format!("{}: {what}; try again", target.object()), RETRY_MS);
        let share = || self.mdm.shares().backup_queries.try_take(call.caller().holder().as_ref());
        let id = self.leading.queries().join(question, Instant::now(), share);
        let id = id.ok_or_else(|| retry("too many requests are waiting for backup workers"))?;
        let mut waiting = Waiting { leading: &self.leading, id, has_answer: false };
        let deadline = Instant::now() + CALL_WAIT;
        while Instant::now() < deadline {
            let answered = self.leading.query_answered.notified();
            self.mdm.require_leader()?;
            let is_alive = |sdc| self.workers.is_alive(sdc);
            let wake = || self.workers.wake();
            let answer = self.leading.queries().poll(id, is_alive, Instant::now(), wake);
            if let Some(answer) = answer {
                waiting.has_answer = true;
                return Ok(answer);
            }
            drop(tokio::time::timeout(RECHECK, answered).await);
        }
        Err(retry("its worker has not answered yet"))
    }

    fn describe_failure(&self, target: &BackupTarget, failure: Failure) -> (Reason, String) {
        self.mdm.read_local(|state| match failure {
            Failure::NoWorker => (Reason::Precondition, super::status::no_worker_running(state, target)),
            Failure::NotFound(why) => (Reason::NotFound, why),
            Failure::Worker(sdc, why) => {
                (Reason::Precondition, format!("{why} (worker {})", state.sdc(sdc).map_or("", |sdc| &sdc.name)))
            }
        })
    }
}

/// A worker's text may quote a storage service.
pub(super) fn printable(text: &str) -> String {
    escape::line(text).chars().take(1_000).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn question(last_job: u64) -> Question {
        let workers = vec![SdcId(1), SdcId(2), SdcId(3)];
        Question { target: pb::TargetAccess::default(), request: Request::Check, workers, last_job: Revision(last_job) }
    }

    fn share() -> Option<Permit> {
        Some(Permit::default())
    }

    fn answer(sdc_id: u32, query_id: u64, failure: &str) -> pb::TargetAnswer {
        pb::TargetAnswer { sdc_id, query_id, failure: failure.into(), ..Default::default() }
    }

    #[test]
    fn a_retry_joins_the_query_and_a_later_request_starts_another() {
        let mut queries = Queries::default();
        let now = Instant::now();
        let id = queries.join(question(0), now, share).unwrap();
        assert_eq!(queries.poll(id, |sdc| sdc != SdcId(1), now, || ()), None);
        queries.leave(id, false);
        assert!(!queries.answer(answer(1, id, "")), "only the assigned worker may answer");
        assert!(queries.answer(answer(2, id, "")) && queries.assigned_to(SdcId(2)).is_empty());
        assert_ne!(queries.join(question(1), now, share), Some(id), "a job has finished since");
        assert_eq!(queries.join(question(0), now, share), Some(id));
        assert_eq!(queries.poll(id, |_| true, now, || ()), Some(Ok(pb::ListBackupsReply::default())));
        queries.leave(id, true);
        assert_ne!(queries.join(question(0), now, share), Some(id));
    }

    #[test]
    fn each_live_worker_is_tried_once_and_the_first_failure_is_reported() {
        let mut queries = Queries::default();
        let now = Instant::now();
        let id = queries.join(question(0), now, share).unwrap();
        queries.poll(id, |_| true, now, || ());
        queries.answer(answer(1, id, "access denied"));
        queries.poll(id, |_| true, now, || ());
        assert_eq!(queries.assigned_to(SdcId(2)).len(), 1);
        assert_eq!(queries.poll(id, |sdc| sdc != SdcId(2), now, || ()), None);
        assert_eq!(queries.assigned_to(SdcId(3)).len(), 1);
        let failure = Failure::Worker(SdcId(1), "access denied".into());
        assert_eq!(queries.poll(id, |_| true, now + WORKER_TIMEOUT, || ()), Some(Err(failure)));
    }

    #[test]
    fn queries_are_bounded_and_end_without_workers_or_callers() {
        let mut queries = Queries::default();
        let now = Instant::now();
        let ids: Vec<u64> = (0..100).filter_map(|n| queries.join(question(n), now, share)).collect();
        assert_eq!(ids.len(), MAX_QUERIES);
        assert_eq!(queries.poll(ids[0], |_| false, now, || ()), None);
        assert_eq!(queries.poll(ids[0], |_| false, now + NO_WORKER_TIMEOUT, || ()), Some(Err(Failure::NoWorker)));
        queries.expire(now + ABANDONED_AFTER);
        assert_eq!(queries.running.len(), 1);
        assert_eq!(queries.join(question(1), now, || None), None, "a new query needs a share");
        assert_eq!(queries.join(question(0), now, || None), Some(ids[0]));
    }
}
