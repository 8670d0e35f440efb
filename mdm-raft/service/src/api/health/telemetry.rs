//! The notice about processes that cannot export their telemetry.

use std::time::Duration;

use pflex_mdm_core::{
    health::{Code, Finding},
    state::State,
};

use crate::liveness::Reports;

/// Three report intervals. A process that has been silent for longer has another finding.
const MAX_AGE: Duration = Duration::from_secs(30);

/// Returns one notice for all processes, because they usually share their collector.
pub(super) fn finding(state: &State, reports: &Reports) -> Option<Finding> {
    let failures = reports.export_failures(MAX_AGE).into_iter();
    let mut failures = failures.filter_map(|(component, why)| Some((state.component_label(component)?, why)));
    let (object, why) = failures.next()?;
    let related: Vec<_> = failures.map(|(other, _)| other).collect();
    let cause = match related.as_slice() {
        [] => why,
        [other] => format!("{why}; the export of {other} fails too"),
        others => format!("{why}; the exports of {} other processes fail too", others.len()),
    };
    Some(Finding { related, ..Finding::notice(Code::TelemetryFailing, object, cause) })
}
