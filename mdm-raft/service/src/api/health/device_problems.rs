//! What servers report about their devices: refused disks, catalogs that cannot be written, and unreadable chunks.

use std::time::Duration;

use pflex_mdm_core::{
    health::{Code, Finding, MAX_DAMAGED_TREES},
    state::{State, limits::MAX_DEVICES_PER_SDS},
};
use pflex_proto::{
    ids::{DeviceId, SdsId},
    pb::{CatalogFailure, DeviceProblems, UnreadableChunk, UnusedDisk},
};

use crate::liveness::Reports;

/// Three report intervals. A server that has been silent for longer has another finding.
const MAX_AGE: Duration = Duration::from_secs(30);
const MAX_TEXT_CHARS: usize = 1_000;
const MAX_UNREADABLE: usize = MAX_DAMAGED_TREES * MAX_DEVICES_PER_SDS;

pub(super) fn bounded(DeviceProblems { refused, catalogs, unreadable }: DeviceProblems) -> DeviceProblems {
    let cut = |text: &str| text.chars().filter(|c| !c.is_control()).take(MAX_TEXT_CHARS).collect();
    let disk = |disk: &UnusedDisk| UnusedDisk { path: cut(&disk.path), why: cut(&disk.why) };
    let catalog = |failure: &CatalogFailure| CatalogFailure { device_id: failure.device_id, why: cut(&failure.why) };
    DeviceProblems {
        refused: refused.iter().take(MAX_DEVICES_PER_SDS).map(disk).collect(),
        catalogs: catalogs.iter().take(MAX_DEVICES_PER_SDS).map(catalog).collect(),
        unreadable: unreadable.iter().take(MAX_UNREADABLE).copied().collect(),
    }
}

/// Returns the findings, and the unreadable chunks.
pub(super) fn collect(state: &State, reports: &Reports) -> (Vec<Finding>, Vec<UnreadableChunk>) {
    let (mut findings, mut chunks) = (Vec::new(), Vec::new());
    for (component, DeviceProblems { refused, catalogs, unreadable }) in reports.device_problems(MAX_AGE) {
        let Some(sds) = state.sds(SdsId(component.id)).filter(|sds| sds.alive) else { continue };
        let is_own = |id| state.device(DeviceId(id)).is_some_and(|device| device.sds == sds.id);
        // A disk that the cluster knows is reported as down. No data depends on any other, so it is only a notice.
        let is_unknown = |disk: &UnusedDisk| state.device_refused_by(sds.id, &[], &disk.path).is_none_or(|it| it.alive);
        for UnusedDisk { why, .. } in refused.into_iter().filter(is_unknown) {
            findings.push(Finding::notice(Code::DeviceRefused, format!("sds {}", sds.name), why));
        }
        for CatalogFailure { device_id, why } in catalogs.into_iter().filter(|failure| is_own(failure.device_id)) {
            let cause =
                format!("its catalog cannot be written ({why}), so a restore from it would miss recent changes");
            findings.push(Finding::warning(Code::CatalogOutdated, format!("device {device_id}"), cause));
        }
        chunks.extend(unreadable.into_iter().filter(|chunk| is_own(chunk.device_id)));
    }
    (findings, chunks)
}
