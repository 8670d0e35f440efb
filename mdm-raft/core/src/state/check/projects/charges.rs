//! Every row and every byte that a project causes is charged to it (invariant I12).

use std::collections::BTreeMap;

use super::{Cause, Side, added};
use crate::{
    command::Body,
    state::{
        State,
        model::{BackupJobKind, BarrierPurpose},
    },
};

/// What a project has, with what its open barriers will add.
#[derive(Default)]
struct Holdings {
    bytes: u64,
    promised_bytes: u64,
    snapshots: usize,
}

pub(super) fn check(state: &State, cause: Cause<'_>) -> Result<(), String> {
    check_new_rows(state, cause.project)?;
    // A peer decides what a standby holds, and a failover is never refused.
    let is_imposed = cause.is_recovery || matches!(cause.body, Some(Body::Replication(_)));
    // The data of a read-only snapshot is charged once a backup holds it. That refuses no backup and no deletion.
    let passes_to_backup = added(state.backups.jobs()).any(|job| job.kind == BackupJobKind::Backup)
        || state
            .volumes
            .changes()
            .any(|(_, before, now)| now.is_none() && before.is_some_and(|it| it.frozen && !it.is_internal()));
    let is_assignment = matches!(cause.body, Some(Body::AssignProject(_)));
    for project in state.projects.values() {
        let name = &project.name;
        let before = holdings(state, Side::Before, name);
        let now = holdings(state, Side::After, name);
        let charged = state.projects().usage(name).bytes;
        hold!(charged == now.bytes, "project {name} holds {} bytes, and is charged with {charged}", now.bytes);
        let total = now.bytes + now.promised_bytes;
        let allowed = project.quota_bytes.max(before.bytes + before.promised_bytes);
        hold!(
            project.quota_bytes == 0 || total <= allowed || is_imposed || passes_to_backup,
            "project {name} grew beyond its quota, to {total} bytes"
        );
        let allowed = before.snapshots.max(project.max_snapshots as usize);
        hold!(
            project.max_snapshots == 0 || now.snapshots <= allowed || is_imposed || is_assignment,
            "project {name} grew beyond its limit, to {} snapshots",
            now.snapshots
        );
    }
    Ok(())
}

fn check_new_rows(state: &State, project: &str) -> Result<(), String> {
    let mut owners = (added(&state.volumes).map(|it| ("volume", &it.project)))
        .chain(added(&state.sdcs).map(|it| ("client", &it.project)))
        .chain(added(&state.policies).map(|it| ("schedule", &it.project)))
        .chain(added(state.backups.jobs()).map(|it| ("backup job", &it.project)))
        .chain(added(state.backups.history()).map(|it| ("finished backup job", &it.project)))
        .chain(added(&state.join_tokens).map(|it| ("join token", &it.project)))
        .chain(added(&state.sessions).map(|it| ("session", &it.project)))
        .chain(added(&state.events).map(|it| ("event", &it.project)));
    match owners.find(|(_, owner)| !project.is_empty() && *owner != project) {
        Some((row, _)) => Err(format!("project {project} added a {row} that is not charged to it")),
        None => Ok(()),
    }
}

fn holdings(state: &State, side: Side, project: &str) -> Holdings {
    let mut held = Holdings::default();
    // How far any row of a volume reaches, by that volume.
    let mut extents = BTreeMap::new();
    let mut read_only_bytes = 0;
    let own: Vec<_> = side.rows(&state.volumes).filter(|it| it.project == project).collect();
    for volume in &own {
        let of = if volume.is_internal() { volume.snapshot_of.unwrap_or(volume.id) } else { volume.id };
        let extent: &mut u64 = extents.entry(of).or_default();
        *extent = volume.size.get().max(*extent);
        if volume.snapshot_of.is_some() && !volume.is_internal() {
            held.snapshots += 1;
            read_only_bytes += if volume.frozen { volume.size.get() } else { 0 };
        }
    }
    held.bytes = extents.values().sum::<u64>() - read_only_bytes;
    for volume in own {
        let Some(barrier) = volume.barrier.and_then(|id| side.row(&state.barriers, id)) else { continue };
        match barrier.purpose {
            BarrierPurpose::Clones => held.promised_bytes += volume.size.get(),
            BarrierPurpose::Snapshots | BarrierPurpose::Tick(_) => {
                held.snapshots += usize::from(!barrier.is_internal());
                held.promised_bytes += if barrier.request.writable { volume.size.get() } else { 0 };
            }
            BarrierPurpose::Restore { snapshot } => {
                let size = side.row(&state.volumes, snapshot).map_or(0, |it| it.size.get());
                held.snapshots += 1;
                held.promised_bytes += size.saturating_sub(extents.get(&volume.id).copied().unwrap_or(0));
            }
            BarrierPurpose::Shrink { .. } | BarrierPurpose::Move { .. } => {}
        }
    }
    held
}
