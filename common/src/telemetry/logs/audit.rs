//! Reports each change of the log filter to the MDM leader, which records an event.
//!
//! The process itself reports, so a change is recorded whichever way it was requested. A change does not wait for a leader:
//! debug logs are needed most when there is none. Its event follows once a leader answers.

use std::{
    sync::{PoisonError, RwLock},
    time::Duration,
};

use pflex_proto::pb::{ComponentKind, ReportLogFilterRequest, log_filters_client::LogFiltersClient};
use tokio::sync::Semaphore;
use tonic::Code;

use crate::{
    mdm::{MdmClient, Patience},
    net::Endpoint,
};

/// How long a change waits for its event, so that the event is normally listed when the command returns.
const WAIT: Duration = Duration::from_millis(500);
/// How long a report is retried in the background.
const RETRY_FOR: Duration = Duration::from_secs(3_600);
/// Maximum number of reports waiting for a leader. Further changes are only logged.
const MAX_PENDING: usize = 16;

static REPORTER: RwLock<Option<Reporter>> = RwLock::new(None);
static PENDING: Semaphore = Semaphore::const_new(MAX_PENDING);

#[derive(Clone)]
struct Reporter {
    kind: ComponentKind,
    name: String,
    mdms: Vec<Endpoint>,
}

/// Sets this process's identity and MDMs for the reports. Changes are not reported before this is called.
pub fn report_changes_to(mdms: Vec<Endpoint>, kind: ComponentKind, name: String) {
    *REPORTER.write().unwrap_or_else(PoisonError::into_inner) = Some(Reporter { kind, name, mdms });
}

/// Whether the cluster has an MDM on another host.
pub(super) fn has_remote_mdm() -> bool {
    reporter().is_some_and(|reporter| reporter.mdms.iter().any(|mdm| !mdm.is_local()))
}

pub(super) async fn report(filter: String, requested_by: String) {
    let Some(Reporter { kind, name, mdms }) = reporter().filter(|reporter| !reporter.mdms.is_empty()) else { return };
    let Ok(permit) = PENDING.try_acquire() else {
        return tracing::warn!(
            "log filter change not recorded as an event: {MAX_PENDING} reports are already waiting for an MDM leader"
        );
    };
    let client = MdmClient::new(name.clone(), mdms);
    let request = ReportLogFilterRequest { kind: kind.into(), name, filter, requested_by };
    let reporting = tokio::spawn(async move {
        let reported = client.read(Patience::within(RETRY_FOR), |connection| {
            let request = request.clone();
            async move { LogFiltersClient::new(connection).report(request).await }
        });
        match reported.await {
            Ok(_) => {}
            Err(error) if error.code() == Some(Code::Unimplemented) => {
                tracing::warn!("log filter change not recorded as an event: an MDM runs an older release");
            }
            Err(error) => tracing::warn!(%error, "log filter change not recorded as an event"),
        }
        drop(permit);
    });
    drop(tokio::time::timeout(WAIT, reporting).await);
}

fn reporter() -> Option<Reporter> {
    REPORTER.read().unwrap_or_else(PoisonError::into_inner).clone()
}
