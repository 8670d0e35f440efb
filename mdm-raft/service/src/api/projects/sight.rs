//! Reduces the replies about the whole cluster to what a project's credential may see. Its quota is its capacity.

use pflex_proto::pb::{self, ComponentKind, EntityKind};

use crate::api::View;

/// Shows a project the smaller of what the pool and the quota allow. A volume counts as used in full.
pub(in crate::api) fn pool(view: View<'_>, row: pb::PoolRow) -> pb::PoolRow {
    let Some((quota, provisioned)) = quota_and_use(view) else { return row };
    let left = quota.saturating_sub(provisioned);
    let capacity_bytes = row.capacity_bytes.min(quota);
    let used_bytes = provisioned.min(capacity_bytes);
    pb::PoolRow {
        capacity_bytes,
        provisioned_bytes: provisioned,
        provision_limit_bytes: provisioned + left.min(row.provision_limit_bytes.saturating_sub(row.provisioned_bytes)),
        used_bytes,
        allocated_bytes: row.allocated_bytes.map(|_| used_bytes),
        writable_bytes: row.writable_bytes.map(|writable| writable.min(left)),
        ..row
    }
}

/// Keeps the health and the MDMs. Findings about the objects of others keep only their code.
pub(in crate::api) fn status(view: View<'_>, mut status: pb::ClusterStatus) -> pb::ClusterStatus {
    if !view.is_partial() {
        return status;
    }
    let is_own = |kind: EntityKind, name: &str| view.entity(kind, name).is_some();
    status.components.retain(|it| {
        it.kind() == ComponentKind::Mdm || (it.kind() == ComponentKind::Sdc && is_own(EntityKind::Sdc, &it.name))
    });
    for reason in std::mem::take(&mut status.reasons) {
        let kinds = [EntityKind::Volume, EntityKind::Sdc, EntityKind::Schedule];
        let (noun, name) = reason.object.split_once(' ').unwrap_or_default();
        let is_shown = kinds.into_iter().any(|kind| kind.label() == noun && is_own(kind, name));
        let reason = if is_shown { pb::Reason { part_of: String::new(), ..reason } } else { without_details(reason) };
        if !status.reasons.contains(&reason) {
            status.reasons.push(reason);
        }
    }
    status.members.iter_mut().for_each(|member| member.node.clear());
    status.keys = Vec::new();
    status.fault_sets = Vec::new();
    status.awaited_sds = Vec::new();
    status.rebuilds_running = 0;
    status.rebuilds_waiting = 0;
    if let Some((quota, provisioned)) = quota_and_use(view) {
        status.capacity_bytes = status.capacity_bytes.min(quota);
        status.provisioned_bytes = provisioned;
        status.used_bytes = provisioned.min(status.capacity_bytes);
        status.writable_bytes = status.writable_bytes.map(|writable| writable.min(quota.saturating_sub(provisioned)));
    }
    status
}

fn without_details(reason: pb::Reason) -> pb::Reason {
    let cause = format!("it has the finding {} (see docs/reference/health-codes.md)", reason.code);
    let remedy = "its administrators see the details".to_owned();
    let why = format!("{cause}; {remedy}");
    let pb::Reason { severity, code, .. } = reason;
    pb::Reason { object: "cluster".to_owned(), severity, why, code, cause, remedy, ..pb::Reason::default() }
}

fn quota_and_use(view: View<'_>) -> Option<(u64, u64)> {
    let project = view.own_project()?;
    let quota = project.quota_bytes;
    Some((if quota == 0 { u64::MAX } else { quota }, view.state().projects().usage(&project.name).bytes))
}
