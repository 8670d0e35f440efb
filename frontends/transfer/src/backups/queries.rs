//! Answers the leader's queries of a target: a check of its access, an inventory, or a listing of its backups.

use std::sync::Arc;
use std::time::Duration;

use pflex_backup::{Cleanup, Error, Result};
use pflex_common::display::format_duration;
use pflex_common::mdm::CallTimeouts;
use pflex_proto::{
    pb::{Inventory, ListBackupsReply, TargetAnswer, TargetQuery},
    rpc,
};
use tokio::sync::Semaphore;
use tracing::debug;

use super::Repositories;
use crate::{context::Context, status::shortened};

/// Below the 25 s for which the leader waits, so that the user learns the cause.
const QUERY_TIMEOUT: Duration = Duration::from_secs(20);
/// A longer inventory is finished by later probes, which find the summaries cached.
const INVENTORY_TIMEOUT: Duration = Duration::from_secs(10);
const ANSWER_TIMEOUTS: CallTimeouts = CallTimeouts { deadline: QUERY_TIMEOUT, attempt: Duration::from_secs(5) };

pub(super) async fn answer(context: Context, repositories: Repositories, slots: Arc<Semaphore>, query: TargetQuery) {
    let outcome = tokio::time::timeout(QUERY_TIMEOUT, async {
        let _slot = slots.acquire().await;
        execute(&repositories, &query).await
    });
    let outcome = outcome.await.unwrap_or_else(|_elapsed| {
        Err(Error::transient(format!("the target did not answer within {}", format_duration(QUERY_TIMEOUT))))
    });
    let mut answer = TargetAnswer { sdc_id: context.sdc.0, query_id: query.id, ..TargetAnswer::default() };
    match outcome {
        Ok(list) => {
            answer.list = list;
            match survey(&context, &repositories, &query).await {
                Ok(inventory) => answer.inventory = inventory,
                Err(error) => answer.inventory_failure = shortened(error.to_string()),
            }
        }
        Err(error) => (answer.failure, answer.not_found) = (shortened(error.to_string()), error.is_not_found()),
    }
    if let Err(error) = context.mdm.call(ANSWER_TIMEOUTS, rpc::BackupWorkers::answer_query, &answer).await {
        debug!(query = query.id, %error, "cannot deliver the answer to a query of a backup target");
    }
}

async fn execute(repositories: &Repositories, query: &TargetQuery) -> Result<Option<ListBackupsReply>> {
    let target = query.target.as_ref();
    match &query.list {
        Some(request) => repositories.get(target)?.list(request).await.map(Some),
        None if query.probe => repositories.get(target)?.probe().await.map(|()| None),
        None => {
            repositories.forget(target);
            repositories.get(target)?.check().await.map(|()| None)
        }
    }
}

async fn survey(context: &Context, repositories: &Repositories, query: &TargetQuery) -> Result<Option<Inventory>> {
    let Some(survey) = query.survey.clone() else { return Ok(None) };
    let repository = repositories.get(query.target.as_ref())?;
    let cleanup = Cleanup {
        cluster_id: context.cluster.as_bytes().to_vec(),
        job_id: survey.next_job_id,
        active_backups: survey.active_backups,
        damaged_backups: survey.damaged_backups,
        ..Cleanup::default()
    };
    let inventory = tokio::time::timeout(INVENTORY_TIMEOUT, repository.inventory(&cleanup)).await;
    repositories.maintain(query.target.as_ref(), cleanup);
    inventory.unwrap_or_else(|_elapsed| Err(Error::transient("the listing is too slow"))).map(Some)
}
