//! Merges the servers' reports of token usage, so that Raft's traffic follows the tokens in use, and neither the IO nor
//! the number of servers.
//!
//! A report is answered once its batch is committed, so a server repeats it to the next leader if this one fails. It
//! then counts twice only if the leader failed between the commit and the answer.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use pflex_mdm_core::{
    command::{Body, proto},
    state::limits::{MAX_BATCH, MAX_TOKENS},
};
use pflex_mdm_raft::watch::Watched;
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::SdsId,
    pb::{AckTokensRequest, RequestId},
};
use tokio::sync::watch;
use tonic::Status;

use crate::api::Mdm;

/// The pause after a batch, at least. Shorter than an attempt of a server of release 0.6.0.
const MIN_PAUSE: Duration = Duration::from_secs(1);
/// The interval of the servers' reports.
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// Between these limits, Raft gets 5,000 rows a second.
const PAUSE_PER_TOKEN: Duration = Duration::from_micros(200);

type Outcome = Option<Result<(), Status>>;

/// Collects the servers' reports of token usage, and proposes them in batches.
#[derive(Clone)]
pub(crate) struct TokenUsage {
    mdm: Mdm,
    batches: Arc<Mutex<Batches>>,
}

#[derive(Default)]
struct Batches {
    next: Batch,
    is_committing: bool,
    /// Each server's last report with the outcome of its batch, for the retries of that report.
    last_reports: BTreeMap<u32, (RequestId, Watched<Outcome>)>,
}

#[derive(Default)]
struct Batch {
    /// A command names a server. Any will do.
    sds_id: u32,
    uses: BTreeMap<u64, proto::TokenUse>,
    outcome: watch::Sender<Outcome>,
}

impl TokenUsage {
    pub(in crate::api) fn new(mdm: &Mdm) -> Self {
        Self { mdm: mdm.clone(), batches: Arc::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Batches> {
        self.batches.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a server's report, and returns once it is committed. A stopping server repeats nothing, so it sends no
    /// request id, and is answered at once.
    pub(super) async fn record(&self, report: AckTokensRequest) -> Result<(), Status> {
        let sds = report.sds_id;
        if report.uses.len() > MAX_BATCH {
            return Err(grpc_error_status::status(
                Reason::Invalid,
                format!("a report may list at most {MAX_BATCH} tokens"),
            ));
        }
        self.mdm.await_leader().await?;
        // One bad report must not fail the batch of the others.
        if self.mdm.read_local(|state| state.sds(SdsId(sds)).is_none()) {
            self.mdm.require_caught_up_leader()?;
            return Err(grpc_error_status::status(Reason::NotFound, format!("sds {sds}: no server has this id")));
        }
        if report.uses.is_empty() {
            return Ok(());
        }
        let waits = report.request.is_some();
        let mut outcome = {
            let mut batches = self.lock();
            let outcome = batches.add(report)?;
            if !std::mem::replace(&mut batches.is_committing, true) {
                let service = self.clone();
                tokio::spawn(async move { service.mdm.shutdown().run_until_cancelled(service.commit_batches()).await });
            }
            outcome
        };
        if !waits {
            return Ok(());
        }
        let outcome = self.mdm.shutdown().run_until_cancelled(outcome.wait_for(Option::is_some)).await;
        let outcome = outcome.and_then(|outcome| outcome.ok()?);
        outcome.unwrap_or_else(|| Err(grpc_error_status::status(Reason::UnknownOutcome, "this MDM is stopping")))
    }

    async fn commit_batches(&self) {
        loop {
            let Some(Batch { sds_id, uses, outcome }) = self.lock().take() else { return };
            let uses: Vec<_> = uses.into_values().collect();
            let commit = async {
                for uses in uses.chunks(MAX_BATCH) {
                    self.mdm.propose_own(Body::AckTokens(proto::AckTokens { sds_id, uses: uses.to_vec() })).await?;
                }
                Ok(())
            };
            outcome.send_replace(Some(commit.await));
            tokio::time::sleep((PAUSE_PER_TOKEN * uses.len() as u32).clamp(MIN_PAUSE, MAX_PAUSE)).await;
        }
    }
}

impl Batches {
    /// Adds a report to the next batch, unless an earlier attempt is in a batch that has not failed.
    fn add(&mut self, report: AckTokensRequest) -> Result<Watched<Outcome>, Status> {
        let id = report.request.filter(|id| id.client_id != 0).map(|id| RequestId { low_water: 0, ..id });
        if let Some((last, outcome)) = self.last_reports.get(&report.sds_id)
            && Some(*last) == id
            && !matches!(outcome.get(), Some(Err(_)))
        {
            return Ok(outcome.clone());
        }
        if self.next.uses.len() >= MAX_TOKENS {
            return Err(grpc_error_status::overloaded("too much token usage waits to be recorded", 1_000));
        }
        self.next.sds_id = report.sds_id;
        for more in report.uses {
            let used = self.next.uses.entry(more.token_id).or_default();
            used.token_id = more.token_id;
            used.reads = used.reads.saturating_add(more.reads);
            used.writes = used.writes.saturating_add(more.writes);
            used.read_bytes = used.read_bytes.saturating_add(more.read_bytes);
            used.written_bytes = used.written_bytes.saturating_add(more.written_bytes);
        }
        let outcome = Watched::from(self.next.outcome.subscribe());
        self.last_reports.extend(id.map(|id| (report.sds_id, (id, outcome.clone()))));
        Ok(outcome)
    }

    /// Takes the next batch, or ends the commits if no report waits.
    fn take(&mut self) -> Option<Batch> {
        self.is_committing = !self.next.uses.is_empty();
        self.is_committing.then(|| std::mem::take(&mut self.next))
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::TokenUse;

    use super::*;

    fn report(sds_id: u32, sequence: u64) -> AckTokensRequest {
        let request = Some(RequestId { client_id: sds_id.into(), sequence, ..RequestId::default() });
        AckTokensRequest { request, sds_id, uses: vec![TokenUse { token_id: 7, reads: 1, ..TokenUse::default() }] }
    }

    #[test]
    fn the_reports_of_many_servers_make_one_row_and_a_retry_counts_only_after_a_failure() {
        let mut batches = Batches::default();
        for sds in (1..=500).chain([1, 2]) {
            batches.add(report(sds, 1)).unwrap();
        }
        let first = batches.take().unwrap();
        assert_eq!(Vec::from_iter(first.uses.values().map(|used| used.reads)), [500]);
        for outcome in [None, Some(Ok(()))] {
            first.outcome.send_replace(outcome);
            batches.add(report(1, 1)).unwrap();
            assert!(batches.take().is_none());
        }
        first.outcome.send_replace(Some(Err(Status::unavailable(""))));
        batches.add(report(1, 1)).unwrap();
        batches.add(report(2, 2)).unwrap();
        assert_eq!(batches.take().unwrap().uses[&7].reads, 2);
    }
}
