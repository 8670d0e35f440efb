//! Actions on snapshots and clones.

use std::time::Duration;

use pflex_admin::snapshot::Attached;
use pflex_common::display::safety_warnings;
use pflex_proto::pb::{
    CloneVolumeRequest, CreateSnapshotsRequest, DeleteSnapshotsRequest, ProtectSnapshotRequest, RestoreVolumeRequest,
    SnapshotTarget, Volume,
};
use tonic::Code;

use super::{
    Action, ActionError, ActionParams, Call, Creates, Done, Field, FieldKind, Prefill, Subject, field, optional,
    volumes::{LIST, PAGE, VOLUME},
};
use crate::{
    cluster::Caller,
    formatting,
    web::{api_collections::Collection, lists::List},
};

/// Deadline of snapshot calls. Longer than the MDM's own snapshot timeout, so that the user sees the MDM's error.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(50);

const GROUP: &str = "Snapshots";
const SNAPSHOT: Field = field("snapshot", "Snapshot", FieldKind::Existing);
const CONFIRM: Field = field("again", "Type the name of the volume", FieldKind::ConfirmName);
const PROTECT: Field = optional("protect_for", "Protect from deletion for", FieldKind::Text)
    .hint("Optional, like 12h or 30d. The period cannot be shortened.");

pub(super) const ACTIONS: &[Action] = &[
    Action::new(
        "volumes/snapshot",
        PAGE,
        "Take a snapshot",
        "Preserves the volume's current content, and uses space only as the volume changes.",
    )
    .fields(&[VOLUME, field("name", "Name of the snapshot", FieldKind::NewName), PROTECT])
    .group(GROUP)
    .in_rows_when(|subject| !subject.name.contains('@'))
    .prefill(|subject| Box::pin(async { Ok(Prefill::offered_if(!subject.volume().await?.frozen)) }))
    .ask(|call| Box::pin(ask_protection(call)))
    .creates_in(Creates::One(Collection::Snapshots))
    .run(|call| Box::pin(take(call))),
    Action::new(
        "volumes/snapshot-group",
        LIST,
        "Snapshot several volumes",
        "Takes the snapshots at one point in time, so that they are consistent with each other: all, or none.",
    )
    .fields(&[
        field("volumes", "Volumes", FieldKind::Text).hint("Separated by commas, like db,wal"),
        field("name", "Name of the snapshots", FieldKind::NewName),
        PROTECT,
    ])
    .ask(|call| Box::pin(ask_protection(call)))
    .creates_in(Creates::Several(Collection::Snapshots))
    .run(|call| Box::pin(take_group(call))),
    Action::new(
        "volumes/clone",
        PAGE,
        "Clone",
        "A new volume with the same content, writable at once. To clone a snapshot, open its page.",
    )
    .fields(&[VOLUME, field("name", "Name of the new volume", FieldKind::NewName)])
    .group(GROUP)
    .in_rows()
    .creates(List::Volumes)
    .run(|call| Box::pin(clone(call))),
    Action::new(
        "volumes/protect-snapshot",
        PAGE,
        "Protect a snapshot",
        "The snapshot cannot be deleted or made writable during this period, which can be extended but not shortened.",
    )
    .fields(&[VOLUME, SNAPSHOT, field("protect_for", "Period", FieldKind::Text).hint("From now, like 12h or 30d")])
    .group(GROUP)
    .prefill(|subject| Box::pin(protectable(subject)))
    .ask(|call| Box::pin(ask_protection(call)))
    .run(|call| Box::pin(protect(call))),
    Action::new(
        "volumes/restore",
        PAGE,
        "Restore a snapshot",
        "Rolls the volume back. Its current content is kept as a safety snapshot.",
    )
    .fields(&[VOLUME, SNAPSHOT, CONFIRM])
    .prefill(|subject| Box::pin(restorable(subject)))
    .run(|call| Box::pin(restore(call))),
    Action::new(
        "volumes/delete-snapshot",
        PAGE,
        "Delete a snapshot",
        "The volume and its other snapshots are unaffected. Space is reclaimed in the background.",
    )
    .fields(&[VOLUME, SNAPSHOT, CONFIRM])
    .prefill(|subject| Box::pin(deletable(subject)))
    .run(|call| Box::pin(delete(call))),
];

pub(super) fn with_barrier_timeout(caller: &Caller) -> Caller {
    caller.clone().with_deadline(SNAPSHOT_TIMEOUT)
}

pub(super) fn is_protected(snapshot: &Volume) -> bool {
    snapshot.protected_until_ms > formatting::now_ms()
}

fn choose_among<'a>(snapshots: impl Iterator<Item = &'a Volume>) -> Prefill {
    Prefill::default().choices("snapshot", snapshots.map(|snapshot| &snapshot.name))
}

/// A snapshot's own page offers that snapshot.
async fn protectable(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    let volume = subject.volume().await?;
    let snapshots = subject.snapshots().await?;
    Ok(choose_among([volume].into_iter().chain(snapshots).filter(|it| it.frozen && it.snapshot_of != 0)))
}

async fn restorable(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    let volume = subject.volume().await?;
    let snapshots = subject.snapshots().await?;
    Ok(if volume.frozen || snapshots.is_empty() {
        Prefill::withheld()
    } else if safety_warnings::writers(volume).next().is_some() {
        Prefill::blocked("Unmap the volume to restore a snapshot: it is mapped read-write.")
    } else {
        choose_among(snapshots.iter())
    })
}

async fn deletable(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    let snapshots = subject.snapshots().await?.iter();
    Ok(choose_among(snapshots.filter(|snapshot| !is_protected(snapshot) && snapshot.mappings.is_empty())))
}

async fn ask_protection(call: Call<'_>) -> Option<String> {
    let period = call.params.duration_ms("protect_for").ok().filter(|ms| *ms > 0).map(formatting::duration)?;
    Some(format!("for {period}, not even an administrator can delete a protected snapshot or free its space"))
}

/// Takes one snapshot of each volume at one point in time.
async fn take_of(Call { caller, params, .. }: Call<'_>, volumes: Vec<String>) -> Result<Done, ActionError> {
    let name = params.text("name")?;
    let protect_for_ms = params.optional("protect_for", ActionParams::duration_ms)?.unwrap_or(0);
    let targets = volumes.into_iter().map(|volume| SnapshotTarget { volume, name: name.clone() }).collect();
    let request = CreateSnapshotsRequest { targets, protect_for_ms, ..Default::default() };
    let snapshots = with_barrier_timeout(caller).create_snapshots(request).await?.snapshots;
    let objects: Vec<_> = snapshots.into_iter().map(|snapshot| snapshot.name).collect();
    let protection = match protect_for_ms {
        0 => String::new(),
        ms => format!(" and protected for {}", formatting::duration(ms)),
    };
    let text = match objects.as_slice() {
        [one] => format!("Snapshot {one} was taken{protection}."),
        all => format!("Snapshots @{name} of {} volumes were taken at one point in time{protection}.", all.len()),
    };
    Ok(Done { objects, ..Done::new(text) })
}

async fn take(call: Call<'_>) -> Result<Done, ActionError> {
    take_of(call, vec![call.params.text("volume")?]).await
}

async fn take_group(call: Call<'_>) -> Result<Done, ActionError> {
    let names = call.params.raw("volumes").split([',', ' ', '\n', '\r']).filter(|name| !name.is_empty());
    let volumes: Vec<_> = names.map(str::to_owned).collect();
    if volumes.is_empty() {
        return Err(ActionError::missing("volumes"));
    }
    take_of(call, volumes).await.map_err(|error| error.at_if(Code::NotFound, "volumes"))
}

async fn clone(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let source = params.text("volume")?;
    let request = CloneVolumeRequest { request: None, source: source.clone(), name: params.text("name")? };
    let clone = with_barrier_timeout(caller).clone_volume(request).await?;
    let done = Done::new(format!("Volume {} was cloned from {source}.", clone.name));
    Ok(done.warning(caller.overcommit_warning(&clone).await).object(clone.name))
}

async fn protect(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let snapshot = params.text("snapshot")?;
    let for_ms = params.duration_ms("protect_for")?;
    let done = Done::new(format!("Snapshot {snapshot} is protected for at least {}.", formatting::duration(for_ms)));
    caller
        .protect_snapshot(ProtectSnapshotRequest { request: None, snapshot, for_ms })
        .await
        .map_err(|error| ActionError::from(error).at_if(Code::InvalidArgument, "protect_for"))?;
    Ok(done)
}

async fn restore(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let volume = params.text("volume")?;
    params.confirm(&volume)?;
    let snapshot = params.text("snapshot")?;
    let permission = caller.check_restore(&volume).await?.map_err(|Attached { places, .. }| {
        ActionError::Precondition(format!(
            "volume {volume} is {places}, where cached data would not match the snapshot; unmount it there, then \
             detach or unmap it"
        ))
    })?;
    let message = format!("Volume {volume} was restored from {snapshot}.");
    let request = RestoreVolumeRequest { snapshot, volume, ..Default::default() };
    let reply = with_barrier_timeout(caller).restore_volume(&permission, request).await?;
    let safety = reply.safety_snapshot.unwrap_or_default();
    Ok(Done::new(format!("{message} Its previous content is in snapshot {}.", safety.name)))
}

async fn delete(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    params.confirm(&params.text("volume")?)?;
    let snapshot = params.text("snapshot")?;
    let request = DeleteSnapshotsRequest { snapshots: vec![snapshot.clone()], ..Default::default() };
    with_barrier_timeout(caller).delete_snapshots(request).await?;
    Ok(Done::new(format!("Snapshot {snapshot} was deleted.")))
}
