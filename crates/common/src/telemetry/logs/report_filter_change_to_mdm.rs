//! Reports each change of the log filter to the MDM leader, which records an event.
//!
//! The process itself reports, so a change is recorded whichever way it was requested. A change does not wait for a
//! leader: debug logs are needed most when there is none. Its event follows once a leader answers.

use std::time::Duration;

use pflex_proto::{
    pb::{ComponentKind, ReportLogFilterRequest},
    rpc,
};
use tokio::sync::Semaphore;

use crate::mdm::{CallTimeouts, MdmClient};

/// How long a log filter change waits for the MDM to record its event, so that the event is normally listed when the
/// command returns.
const WAIT: Duration = Duration::from_millis(500);
/// How long the report of a log filter change to the MDM is retried in the background.
const RETRY_FOR: Duration = Duration::from_secs(3_600);
/// Maximum number of log filter changes waiting to be reported to an MDM leader. Further changes are only logged.
const MAX_PENDING: usize = 16;

static PENDING: Semaphore = Semaphore::const_new(MAX_PENDING);

/// Reports log filter changes to the MDMs, in the name of this process.
#[derive(Clone, Debug)]
pub struct Reporter {
    kind: ComponentKind,
    name: String,
    mdm: MdmClient,
}

impl Reporter {
    /// Creates a reporter of this process's log filter changes. If `mdm` knows no member, it reports nothing.
    pub fn new(kind: ComponentKind, name: String, mdm: MdmClient) -> Self {
        Self { kind, name, mdm }
    }

    /// Whether the cluster has an MDM on another host and does not require TLS.
    pub(super) fn spans_hosts_without_tls(&self) -> bool {
        !self.mdm.tls().is_required() && self.mdm.members().iter().any(|mdm| !mdm.is_local())
    }
}

pub(super) async fn report(reporter: &Reporter, filter: String, requested_by: String) {
    let Reporter { kind, name, mdm } = reporter.clone();
    if mdm.members().is_empty() {
        return;
    }
    let Ok(permit) = PENDING.try_acquire() else {
        return tracing::warn!(
            "log filter change not recorded as an event: {MAX_PENDING} reports are already waiting for an MDM leader"
        );
    };
    let request = ReportLogFilterRequest { kind: kind.into(), name, filter, requested_by };
    let reporting = tokio::spawn(async move {
        let reported = mdm.call(CallTimeouts::within(RETRY_FOR), rpc::LogFilters::report, &request);
        if let Err(error) = reported.await {
            tracing::warn!(%error, "log filter change not recorded as an event");
        }
        drop(permit);
    });
    drop(tokio::time::timeout(WAIT, reporting).await);
}
