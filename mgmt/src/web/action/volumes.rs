//! Actions that create, resize, rename and delete volumes.

use pflex_admin::mdm_read;
use pflex_common::input::{NewSize, VolumeSize};
use pflex_proto::{
    grpc_error_status::split_remedy,
    pb::{
        CreateVolumeRequest, DeleteRequest, EntityKind, ErrorCause, ListRequest, RenameRequest, ResizeVolumeRequest,
        ShrinkVolumeRequest, UndeleteVolumeRequest, Volume,
    },
};
use tonic::Code;

use super::{
    Action, ActionError, Call, Done, Field, FieldKind, FormLocation, Prefill, Subject, field, labels, mappings,
    optional,
    prefill::exact_size,
    snapshots::{is_protected, with_barrier_timeout},
};
use crate::{
    cluster::{Caller, explain},
    formatting,
    web::{lists::List, percent_encode},
};

pub(super) const LIST: FormLocation = FormLocation::List(List::Volumes);
pub(super) const PAGE: FormLocation = FormLocation::Object(List::Volumes);
pub(super) const VOLUME: Field = field("volume", "Volume", FieldKind::Object);
pub(super) const CONFIRM: Field = field("again", "Type its name", FieldKind::ConfirmName);

pub(super) const ACTIONS: &[Action] = &[
    Action::new(
        "volumes/create",
        LIST,
        "Create a volume",
        "Volumes are thin provisioned: they use space only as they are written.",
    )
    .fields(&[
        field("name", "Name", FieldKind::NewName),
        field("pool", "Pool", FieldKind::Pool),
        field("size", "Size", FieldKind::Size).hint("Like 10GiB"),
        optional("labels", "Labels", FieldKind::Lines).hint(labels::HINT),
    ])
    .creates(List::Volumes)
    .run(|call| Box::pin(create(call))),
    Action::new(
        "volumes/resize",
        PAGE,
        "Grow",
        "Makes the volume larger, also while it is in use; attached devices follow.",
    )
    .fields(&[VOLUME, field("size", "New size", FieldKind::Size).hint("Like 20GiB, or +5G to add")])
    .in_rows_when(|subject| !subject.name.contains('@'))
    .prefill(|subject| Box::pin(present_size(subject)))
    .run(|call| Box::pin(grow(call))),
    Action::new(
        "volumes/rename",
        PAGE,
        "Rename",
        "Its snapshots are renamed with it. Update scripts and NBD addresses that use the old name.",
    )
    .fields(&[VOLUME, field("name", "New name", FieldKind::NewName)])
    .in_rows()
    .prefill(|subject| Box::pin(async { Ok(Prefill::default().value("name", subject.name)) }))
    .run(|call| Box::pin(rename(call))),
    Action::new(
        "volumes/shrink",
        PAGE,
        "Shrink",
        "Shrink the file system first. If there is data beyond the new size, this is refused unless you discard it.",
    )
    .fields(&[
        VOLUME,
        field("size", "New size", FieldKind::Size).hint("Like 5GiB"),
        field("discard_data", "Discard data beyond the new size", FieldKind::Flag),
        CONFIRM,
    ])
    .prefill(|subject| Box::pin(present_size(subject)))
    .risk(|call| Box::pin(shrink_risk(call)))
    .run(|call| Box::pin(shrink(call))),
    Action::new("volumes/delete", PAGE, "Delete", "Permanently deletes the volume's data. Its snapshots are kept.")
        .fields(&[VOLUME, CONFIRM])
        .in_rows_when(|subject| subject.cell("mapped_to").is_empty())
        .prefill(|subject| Box::pin(deletable(subject)))
        .run(|call| Box::pin(delete(call))),
    Action::new(
        "volumes/undelete",
        LIST,
        "Restore a deleted volume",
        "Recreates the volume under its old name from one of its snapshots.",
    )
    .fields(&[field("snapshot", "Snapshot", FieldKind::Text).hint("Like db@monday")])
    .creates(List::Volumes)
    .run(|call| Box::pin(undelete(call))),
];

async fn present_size(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    let volume = subject.volume().await?;
    Ok(Prefill::offered_if(!volume.frozen).value("size", exact_size(volume.size_bytes)))
}

async fn deletable(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    Ok(match subject.volume().await? {
        volume if is_protected(volume) => Prefill::blocked("This snapshot can be deleted when its protection ends."),
        volume if !volume.mappings.is_empty() => Prefill::blocked("Unmap the volume from all clients to delete it."),
        _ => Prefill::default(),
    })
}

async fn create(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("name")?;
    let pool = params.text("pool")?;
    let size = params.size::<VolumeSize>("size")?;
    let labels = labels::parse(params, "labels", &['\n'])?;
    let request = CreateVolumeRequest { name: name.clone(), pool, size_bytes: size.bytes, ..Default::default() };
    let volume =
        caller.create_volume(request).await.map_err(|error| ActionError::from(error).at_if(Code::NotFound, "pool"))?;
    // The volume exists now, so a failure to label it is only a warning.
    let unlabelled = labels::write(caller, EntityKind::Volume, &name, labels).await.err();
    Ok(Done::new(format!("Volume {name} was created.{}", sentence(size.note())))
        .object(name)
        .warning(caller.overcommit_warning(&volume).await)
        .warning(unlabelled.map(|error| format!("its labels were not set: {error}"))))
}

async fn grow(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("volume")?;
    let size = params.size::<NewSize>("size")?;
    let before = find_volume(caller, &name).await?.size_bytes;
    let size_bytes = size.resolve(before);
    let request = ResizeVolumeRequest { name: name.clone(), size_bytes, ..Default::default() };
    let volume = caller.grow_volume(request).await.map_err(|error| match error.code() {
        Some(Code::InvalidArgument | Code::FailedPrecondition) if size_bytes < before => {
            let advice = format!("must be at least {}; use Shrink to make the volume smaller", exact_size(before));
            ActionError::from(error).advise("size", advice)
        }
        _ => ActionError::from(error).at_if(Code::InvalidArgument, "size"),
    })?;
    let text = format!("Volume {name} was resized to {}.{}", formatting::size(size_bytes), sentence(size.note()));
    Ok(Done::new(text).warning(caller.overcommit_warning(&volume).await))
}

async fn shrink_risk(call: Call<'_>) -> Option<String> {
    Some(mappings::attached(call).await? + ", where a file system that is larger than the volume fails")
}

async fn shrink(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("volume")?;
    let size = params.size::<VolumeSize>("size")?;
    let discard_data = params.flag("discard_data")?;
    let before = find_volume(caller, &name).await?.size_bytes;
    if size.bytes >= before {
        return Err(ActionError::field("size", format!("must be less than the present {}", exact_size(before))));
    }
    params.confirm(&name)?;
    let request = ShrinkVolumeRequest { request: None, volume: name.clone(), size_bytes: size.bytes, discard_data };
    with_barrier_timeout(caller).shrink_volume(request).await.map_err(|error| {
        if error.refusal_cause() != ErrorCause::DataBeyondEnd {
            return ActionError::from(error);
        }
        // The MDM's remedy names the command line's flag.
        let reworded = |remedy| format!("{}; trim that range first, or {remedy}", split_remedy(&explain(&error)).0);
        ActionError::Precondition(reworded("set `discard_data`")).advise("discard_data", reworded("discard it"))
    })?;
    Ok(Done::new(format!("Volume {name} was shrunk to {}.{}", formatting::size(size.bytes), sentence(size.note()))))
}

async fn rename(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let old = params.text("volume")?;
    let new_name = params.text("name")?;
    let request = RenameRequest { request: None, name: old.clone(), new_name };
    let volume = caller
        .rename_volume(request)
        .await
        .map_err(|error| ActionError::from(error).at_if(Code::InvalidArgument, "name"))?;
    let page = format!("{}/{}", List::Volumes.path(), percent_encode(&volume.name));
    Ok(Done::new(format!("Volume {old} was renamed to {}.", volume.name)).go_to(page))
}

async fn delete(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("volume")?;
    params.confirm(&name)?;
    caller.delete_volume(DeleteRequest { name: name.clone(), ..Default::default() }).await?;
    let has_snapshots = caller.has_snapshots(&name).await;
    let warning = has_snapshots.then(|| format!("the snapshots of volume {name} stay and keep their space"));
    Ok(Done::new(format!("Volume {name} was deleted.")).warning(warning))
}

async fn undelete(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let request = UndeleteVolumeRequest { request: None, snapshot: params.text("snapshot")? };
    let name = caller
        .undelete_volume(request)
        .await
        .map_err(|error| ActionError::from(error).at_if(Code::NotFound, "snapshot"))?
        .name;
    let text = format!("Volume {name} was restored, with a new id and without its mappings, labels and schedule.");
    Ok(Done::new(text).object(name))
}

pub(super) async fn find_volume(caller: &Caller, name: &str) -> Result<Volume, ActionError> {
    let request = ListRequest { stale: false, name: name.to_owned(), brief: false };
    let volume = mdm_read!(caller, Admin.list_volumes(request))?.volumes.pop();
    volume.ok_or_else(|| ActionError::InvalidValue(format!("volume {name} does not exist")))
}

/// Formats an optional note as a sentence to append to an action's success message.
fn sentence(note: Option<String>) -> String {
    note.map(|note| format!(" {note}.")).unwrap_or_default()
}
