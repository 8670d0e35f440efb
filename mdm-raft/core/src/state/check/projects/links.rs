//! No data, schedule or link passes between projects unless the request names both (invariant I11).

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::{
    ids::{SdcId, VolumeId},
    pb::EntityKind,
};

use super::{Cause, Side, added};
use crate::{
    command::{
        Body,
        proto::{self, backup_command::Action},
    },
    state::{
        State,
        model::{BackupJobKind, BarrierPurpose, Entity, PolicyId},
    },
};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Link {
    /// A snapshot and its volume.
    Snapshot(VolumeId),
    /// Volumes whose names are the same up to the `@`.
    Name,
    Schedule(VolumeId, PolicyId),
    Mapping(VolumeId, SdcId),
    /// A volume, and the snapshot that it is being restored from.
    Rollback(VolumeId, VolumeId),
    /// A client that reads the volumes of all projects.
    Worker(SdcId),
}

/// A link whose ends have different projects.
type Crossing<'a> = (Link, &'a str, &'a str);

pub(super) fn check(state: &State, cause: Cause<'_>) -> Result<(), String> {
    check_owners(state, cause)?;
    check_data(state, cause)?;
    let before = crossings(state, Side::Before);
    for crossing @ (link, from, to) in crossings(state, Side::After).difference(&before) {
        hold!(is_requested(state, cause, *crossing), "{link:?} links projects {from:?} and {to:?} without a request");
    }
    Ok(())
}

fn crossings(state: &State, side: Side) -> BTreeSet<Crossing<'_>> {
    let volume = |id| side.row(&state.volumes, id);
    let mut links: Vec<Crossing<'_>> = Vec::new();
    let mut stems: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for it in side.rows(&state.volumes) {
        if let Some(origin) = it.snapshot_of.and_then(volume) {
            links.push((Link::Snapshot(it.id), &it.project, &origin.project));
        }
        if let Some(policy) = it.policy.and_then(|id| side.row(&state.policies, id)) {
            links.push((Link::Schedule(it.id, policy.id), &it.project, &policy.project));
        }
        if let Some(stem) = it.name.split('@').next().filter(|_| !it.is_internal()) {
            stems.entry(stem).or_default().insert(&it.project);
        }
    }
    for projects in stems.values() {
        links.extend(projects.iter().flat_map(|a| projects.iter().map(move |b| (Link::Name, *a, *b))));
    }
    for mapping in side.rows(&state.mappings) {
        let Some((it, sdc)) = volume(mapping.volume).zip(side.row(&state.sdcs, mapping.sdc)) else { continue };
        if !(it.is_internal() && sdc.project.is_empty()) {
            links.push((Link::Mapping(it.id, sdc.id), &it.project, &sdc.project));
        }
    }
    for barrier in side.rows(&state.barriers) {
        if let BarrierPurpose::Restore { snapshot } = barrier.purpose
            && let Some((it, source)) = barrier.volumes.first().and_then(|one| volume(one.volume)).zip(volume(snapshot))
        {
            links.push((Link::Rollback(it.id, snapshot), &it.project, &source.project));
        }
    }
    for sdc in side.rows(&state.sdcs) {
        if sdc.nvme_gateway.is_some()
            || side.rows(state.backups.targets()).any(|target| target.workers.contains(&sdc.id))
            || side.rows(state.peers.clusters()).any(|peer| peer.has_worker(sdc.id))
        {
            links.push((Link::Worker(sdc.id), &sdc.project, ""));
        }
    }
    links.into_iter().filter(|(_, from, to)| from != to).collect()
}

fn is_requested(state: &State, cause: Cause<'_>, (link, _, to): Crossing<'_>) -> bool {
    let references = cause.body.map(Body::references).unwrap_or_default();
    let names = |kind, id| references.iter().any(|(of, name)| state.entity(*of, name) == Some(Entity { kind, id }));
    // It names an object of one project, and the other project. `check_owners` ties the change to that object.
    let is_assignment = matches!(cause.body, Some(Body::AssignProject(_)));
    let is_named = match link {
        Link::Snapshot(_) | Link::Name => cause.is_recovery,
        // An administrator's schedule serves all projects.
        Link::Schedule(..) => to.is_empty(),
        Link::Mapping(volume, sdc) => {
            let names_both = names(EntityKind::Volume, volume.get()) && names(EntityKind::Sdc, sdc.get().into());
            names_both || is_assignment || cause.is_recovery
        }
        Link::Rollback(volume, snapshot) => [volume, snapshot].iter().all(|id| names(EntityKind::Volume, id.get())),
        Link::Worker(_) => false,
    };
    is_named && cause.project.is_empty()
}

/// Only an assignment changes an object's project.
fn check_owners(state: &State, cause: Cause<'_>) -> Result<(), String> {
    let assigned = match cause.body {
        _ if cause.is_recovery => return Ok(()),
        Some(Body::AssignProject(it)) => state.entity(EntityKind::try_from(it.kind).unwrap_or_default(), &it.name),
        Some(_) | None => None,
    };
    let assigned_id = |kind| assigned.filter(|entity| entity.kind == kind).map(|entity| entity.id);
    let tree = assigned_id(EntityKind::Volume).and_then(|id| state.volumes.get(VolumeId(id))).map(|it| it.vtree);
    for (before, now) in state.volumes.changes().filter_map(|(_, before, now)| before.zip(now)) {
        hold!(before.project == now.project || tree == Some(now.vtree), "volume {} changed its project", now.name);
    }
    for (before, now) in state.sdcs.changes().filter_map(|(_, before, now)| before.zip(now)) {
        let is_named = assigned_id(EntityKind::Sdc) == Some(now.id.get().into());
        hold!(before.project == now.project || is_named, "client {} changed its project", now.name);
    }
    for (before, now) in state.policies.changes().filter_map(|(_, before, now)| before.zip(now)) {
        let is_named = assigned_id(EntityKind::Schedule) == Some(now.id.0);
        hold!(before.project == now.project || is_named, "schedule {} changed its project", now.name);
    }
    Ok(())
}

/// A new volume gets its data from its tree or from a backup.
fn check_data(state: &State, cause: Cause<'_>) -> Result<(), String> {
    for new in added(&state.volumes).filter(|_| !cause.is_recovery) {
        let sources = Side::Before.rows(&state.volumes).filter(|it| it.vtree == new.vtree);
        let projects: BTreeSet<_> = sources.map(|it| &it.project).collect();
        hold!(projects.is_empty() || projects.contains(&new.project), "volume {} has another project's data", new.name);
    }
    let Some(Body::Backup(command @ proto::BackupCommand { action: Some(Action::StartRestore(start)) })) = cause.body
    else {
        return Ok(());
    };
    for job in added(state.backups.jobs()).filter(|job| job.kind == BackupJobKind::Restore) {
        for entry in &job.volumes {
            let stored = command.manifest_volumes().iter().find(|it| it.name == entry.name);
            let Some((stored, staging)) = stored.zip(entry.internal.and_then(|id| state.volumes.get(id))) else {
                continue;
            };
            let is_chosen = start.in_place && start.names.get(&entry.name).is_some_and(|name| *name != entry.name);
            hold!(
                staging.project == stored.project || (is_chosen && cause.project.is_empty()),
                "volume {} gets another project's data",
                staging.name
            );
            hold!(
                job.project.is_empty() || job.project == staging.project,
                "project {} has a job that writes volume {} of another",
                job.project,
                staging.name
            );
        }
    }
    Ok(())
}
