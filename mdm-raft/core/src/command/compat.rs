//! Commands for a cluster that has not used [`ATTRIBUTES_VERSION`](super::ATTRIBUTES_VERSION) yet.

use pflex_base::compat::labels::{self, Labels};
use pflex_proto::pb::EntityKind;

use super::{
    Body,
    proto::{self, backup_command::Action as Backup, replication_command::Action as Replication, worker_step::Step},
};
use crate::{
    planner::flatten,
    state::{State, limits::MAX_LABELS, model::Access},
};

/// Whether the leader should propose `AdoptFormat` before `body`, if all MDMs support it. An event is no reason: it
/// would rule out a downgrade just when an operator turns on debug logs.
pub fn wants_new_format(state: &State, body: &Body) -> bool {
    match body {
        // The leader records runs unasked, and an upgrade alone changes no format while they fit into the labels.
        Body::SetAttributes(set) if set.attributes.as_ref().is_some_and(|it| it.run_history.is_some()) => {
            let keys = stored_labels(state, EntityKind::Schedule, &set.name).into_iter().flat_map(Labels::keys);
            keys.filter(|key| !labels::is_run_history(key)).count() + labels::MAX_HISTORY_LABELS > MAX_LABELS
        }
        Body::UnmapVolume(_) | Body::SetAttributes(_) => true,
        // A cluster without a pool has no data to take back to an older release.
        Body::CreatePool(create) => create.automatic_pgs && state.all_pools().next().is_none(),
        // The second clone of a volume may do without a layer, and a large tree needs background flattens.
        Body::BeginCut(begin) => begin.targets.iter().any(|target| {
            let volume = state.volume_by_name(&state.resolve(EntityKind::Volume, &target.volume));
            volume.and_then(|it| Some((it, state.snapshots().tree(it.vtree)?))).is_some_and(|(volume, tree)| {
                flatten::is_large(tree) || (begin.purpose() == proto::CutPurpose::Clones && !volume.frozen)
            })
        }),
        Body::Backup(command) => {
            matches!(command.action, Some(Backup::SetTarget(_) | Backup::SetSchedule(_))) || has_offsite_fields(body)
        }
        Body::Nvme(command) => matches!(command.action, Some(proto::nvme_command::Action::CreateHost(_))),
        Body::Replication(command) => matches!(command.action, Some(Replication::SetPeer(_) | Replication::Create(_))),
        Body::MapVolume(proto::MapVolume { volume, sdc, access, .. })
        | Body::MapVolumeIf(proto::MapVolumeIf { volume, sdc, access, .. }) => {
            *access == proto::Access::ReadOnly as i32 && access_of(state, volume, sdc) == Some(Access::ReadWrite)
        }
        Body::SetLabels(set) => {
            let kind = set.kind.try_into().unwrap_or_default();
            stored_labels(state, kind, &set.name)
                .into_iter()
                .chain([&set.labels])
                .any(|it| labels::has_attributes(kind, it))
        }
        _ => false,
    }
}

/// Returns `body` in a form that release 0.4.0 applies.
pub fn in_old_format(state: &State, body: Body) -> Body {
    match body {
        Body::SetAttributes(proto::SetAttributes { kind, name, attributes }) => {
            let stored = stored_labels(state, kind.try_into().unwrap_or_default(), &name);
            let mut labels = labels::from_attributes(&attributes.unwrap_or_default());
            // The keys of the change decide the kind of a schedule's event.
            labels.retain(|key, value| {
                !labels::is_run_history(key) || stored.and_then(|it| it.get(key)).map_or("", String::as_str) != value
            });
            Body::SetLabels(proto::SetLabels { kind, name, labels })
        }
        Body::CreatePool(create) => Body::CreatePool(proto::CreatePool { automatic_pgs: false, ..create }),
        Body::RecordEvent(proto::RecordEvent { object, what, who, .. }) => {
            let what = what + &who.map(|who| format!("\t{who}")).unwrap_or_default();
            Body::NoteRefusals(proto::NoteRefusals {
                callers: vec![proto::RefusedCaller { who: object, what, times: 1 }],
            })
        }
        mut body => {
            drop_settings(&mut body);
            body
        }
    }
}

/// Whether a command of backups or replication has a field that release 0.4.0 would ignore.
pub(super) fn has_offsite_fields(body: &Body) -> bool {
    match body {
        Body::Backup(command) => match &command.action {
            Some(Backup::SetTarget(set)) => {
                set.verify_every_minutes.is_some() || set.location.as_ref().is_some_and(needs_new_worker)
            }
            Some(Backup::StartRestore(start)) => {
                start.salvage
                    || start.in_place
                    || start.manifest.iter().flat_map(|it| &it.volumes).any(|it| it.settings.is_some())
            }
            Some(Backup::FinishJob(finish)) => !finish.lost.is_empty(),
            _ => false,
        },
        Body::Replication(proto::ReplicationCommand { action: Some(Replication::Step(call)) }) => {
            let is_new = |it: &proto::OfferedVolume| it.settings.is_some() || it.is_recovered;
            matches!(&call.step, Some(Step::BeginReceive(begin)) if begin.volumes.iter().any(is_new))
        }
        _ => false,
    }
}

/// Whether a worker of release 0.4.0 would ignore a part of this location.
pub fn needs_new_worker(location: &proto::BackupLocation) -> bool {
    !location.proxy.is_empty() || location.lock_days != 0 || location.as_of_ms != 0
}

/// Restores and transfers go on without the volumes' settings.
fn drop_settings(body: &mut Body) {
    match body {
        Body::Backup(proto::BackupCommand { action: Some(Backup::SetTarget(set)) }) => {
            set.verify_every_minutes.take_if(|minutes| *minutes == 0);
        }
        Body::Backup(proto::BackupCommand { action: Some(Backup::StartRestore(start)) }) => {
            start.manifest.iter_mut().flat_map(|it| &mut it.volumes).for_each(|it| it.settings = None)
        }
        Body::Replication(proto::ReplicationCommand { action: Some(Replication::Step(call)) }) => {
            if let Some(Step::BeginReceive(begin)) = &mut call.step {
                begin.volumes.iter_mut().for_each(|it| (it.settings, it.is_recovered) = (None, false));
            }
        }
        _ => {}
    }
}

/// Whether a schedule can begin a run history, which the old format keeps in labels.
pub(crate) fn has_room_for_history(state: &State, schedule: &str) -> bool {
    state.has_attributes()
        || stored_labels(state, EntityKind::Schedule, schedule).is_none_or(|it| it.len() < MAX_LABELS)
}

fn stored_labels<'a>(state: &'a State, kind: EntityKind, name: &str) -> Option<&'a Labels> {
    Some(&state.properties_of(state.entity(kind, name)?)?.labels)
}

fn access_of(state: &State, volume: &str, sdc: &str) -> Option<Access> {
    let volume = state.entity(EntityKind::Volume, volume)?.id;
    let sdc = state.entity(EntityKind::Sdc, sdc)?.id;
    Some(state.mapping(volume.into(), u32::try_from(sdc).ok()?.into())?.access)
}
