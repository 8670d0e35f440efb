//! What servers report about their devices: refused disks, catalogs that cannot be written, unreadable chunks,
//! and stalled placement groups.

use std::{collections::BTreeMap, time::Duration};

use pflex_mdm_core::{
    health::{Code, Finding, MAX_DAMAGED_TREES, Noun},
    state::{State, limits::MAX_DEVICES_PER_SDS, listed},
};
use pflex_proto::{
    health::MAX_STALLED_PGS,
    ids::{DeviceId, PgId, SdsId},
    pb::{CatalogFailure, DeviceProblems, StalledPg, UnreadableChunk, UnusedDisk},
};

use crate::liveness::Reports;

/// Three report intervals. A server that has been silent for longer has another finding.
const MAX_AGE: Duration = Duration::from_secs(30);
const MAX_TEXT_CHARS: usize = 1_000;
const MAX_UNREADABLE: usize = MAX_DAMAGED_TREES * MAX_DEVICES_PER_SDS;

pub(super) fn bounded(DeviceProblems { refused, catalogs, unreadable, stalled }: DeviceProblems) -> DeviceProblems {
    let cut = |text: &str| text.chars().filter(|c| !c.is_control()).take(MAX_TEXT_CHARS).collect();
    let disk = |disk: &UnusedDisk| UnusedDisk { path: cut(&disk.path), why: cut(&disk.why) };
    let catalog = |failure: &CatalogFailure| CatalogFailure { device_id: failure.device_id, why: cut(&failure.why) };
    DeviceProblems {
        refused: refused.iter().take(MAX_DEVICES_PER_SDS).map(disk).collect(),
        catalogs: catalogs.iter().take(MAX_DEVICES_PER_SDS).map(catalog).collect(),
        unreadable: unreadable.iter().take(MAX_UNREADABLE).copied().collect(),
        stalled: stalled.iter().take(MAX_STALLED_PGS * MAX_DEVICES_PER_SDS).copied().collect(),
    }
}

/// Returns the findings, and the unreadable chunks.
pub(super) fn collect(state: &State, reports: &Reports) -> (Vec<Finding>, Vec<UnreadableChunk>) {
    let mut findings = Vec::new();
    let mut chunks = Vec::new();
    for (component, DeviceProblems { refused, catalogs, unreadable, stalled }) in reports.device_problems(MAX_AGE) {
        let Some(sds) = state.sds(SdsId(component.id)).filter(|sds| sds.alive) else { continue };
        let is_own = |id| state.device(DeviceId(id)).is_some_and(|device| device.sds == sds.id);
        // A disk that the cluster knows is reported as down. No data depends on any other, so it is only a notice.
        let is_unknown =
            |disk: &UnusedDisk| state.topology().device_refused_by(sds.id, &[], &disk.path).is_none_or(|it| it.alive);
        for UnusedDisk { why, .. } in refused.into_iter().filter(is_unknown) {
            findings.push(Finding::notice(Code::DeviceRefused, Noun::Sds.named(&sds.name), why));
        }
        for CatalogFailure { device_id, why } in catalogs.into_iter().filter(|failure| is_own(failure.device_id)) {
            let cause =
                format!("its catalog cannot be written ({why}), so a restore from it would miss recent changes");
            findings.push(Finding::warning(Code::CatalogOutdated, Noun::Device.named(device_id), cause));
        }
        chunks.extend(unreadable.into_iter().filter(|chunk| is_own(chunk.device_id)));
        findings.extend(stalled_pgs(state, &sds.name, stalled.into_iter().filter(|pg| is_own(pg.device_id))));
    }
    (findings, chunks)
}

/// Leaves out the PGs that have another primary by now, and devices that are reported as down.
fn stalled_pgs(state: &State, sds: &str, stalled: impl Iterator<Item = StalledPg>) -> Vec<Finding> {
    let mut groups: BTreeMap<(DeviceId, bool), Vec<PgId>> = BTreeMap::new();
    for StalledPg { device_id, pg, serving } in stalled {
        let device = state.device(DeviceId(device_id)).filter(|device| device.alive).map(|device| device.id);
        let pg = pg.and_then(|pg| state.pg((&pg).into())).filter(|pg| pg.config.primary == device);
        if let Some((device, pg)) = device.zip(pg) {
            groups.entry((device, serving)).or_default().push(pg.id);
        }
    }
    let finding = |((device, serving), pgs): ((DeviceId, bool), Vec<PgId>)| {
        let pool = state.pool(pgs.first()?.pool)?;
        let ids = listed(&Vec::from_iter(pgs.iter().map(PgId::to_string)));
        let what = if serving { "holds requests without answering any" } else { "does not serve" };
        let cause = format!("it is the primary of placement groups of pool {} ({ids}), but {what}", pool.name);
        let volumes = state.user_volumes_in(pool.id).map(|volume| Noun::Volume.named(&volume.name));
        let related = [Noun::Device.named(device), Noun::Pool.named(&pool.name)].into_iter().chain(volumes).collect();
        Some(Finding {
            related,
            ..Finding::critical(Code::PgsStalled, Noun::Device.named(format!("{device} of sds {sds}")), cause)
        })
    };
    groups.into_iter().filter_map(finding).collect()
}
