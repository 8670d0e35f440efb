//! Takes and restores snapshots for the PowerFlex API, in which any volume or snapshot can be the source of either
//! operation. pflex snapshots only writable volumes and restores only from read-only snapshots. So a snapshot of a
//! read-only snapshot is made as a clone, and a restore from a writable volume uses a temporary snapshot.

use pflex_admin::snapshot::{Attached, MayRestore};
use pflex_common::mdm::MdmError;
use pflex_proto::{
    grpc_error_status::Reason,
    pb::{self},
};
use serde_json::{Value, json};

use crate::{
    formatting,
    powerflex_api::{
        Error, Result, base64_names,
        context::RequestContext,
        error::Code,
        object_id::{Id, Kind},
        params::Params,
        secure_copy,
    },
};

const MINUTE_MS: u64 = 60_000;

impl RequestContext {
    pub(super) async fn snapshot_volumes(&self, params: &Params) -> Result<Value> {
        let protect_for_ms = u64::from(params.get::<u32>("retentionPeriodInMin")?.unwrap_or(0)) * MINUTE_MS;
        let read_only = params.read_only("accessModeLimit")?.unwrap_or(protect_for_ms != 0);
        let mut targets = Vec::new();
        let mut unnamed = Vec::new();
        for definition in params.require::<Vec<Params>>("snapshotDefs")? {
            let volume = definition.id("volumeId", Kind::Volume)?;
            let name = definition.name("snapshotName")?;
            unnamed.push(name.is_none());
            targets.push((volume, name.unwrap_or_else(base64_names::provisional)));
        }
        let (ids, group) = match targets.as_slice() {
            [(source, name)] if protect_for_ms == 0 && self.volume(*source).await?.frozen => {
                (vec![self.clone_as_snapshot(*source, name.clone(), read_only).await?], None)
            }
            _ => {
                self.take_snapshots(targets, read_only, protect_for_ms).await.map(|(ids, group)| (ids, Some(group)))?
            }
        };
        for (id, is_unnamed) in ids.iter().zip(unnamed) {
            if is_unnamed {
                self.name_after_id(*id).await?;
            }
        }
        Ok(json!({ "volumeIdList": ids, "snapshotGroupId": group }))
    }

    pub(super) async fn remove_snapshot_group(&self, params: &Params) -> Result<Value> {
        let group_id = params.id("snapGroupId", Kind::SnapshotGroup)?.number;
        let snapshots = secure_copy::references(&self.volumes().await?, |volume| volume.taken_by == group_id);
        let copies = snapshots.len() as u64;
        let request = pb::DeleteSnapshotsRequest { request: None, snapshots, group_id };
        let deleted = self.caller.delete_snapshots(request).await?.deleted;
        Ok(json!({ "numberOfVolumes": deleted.saturating_sub(copies) }))
    }

    pub(super) async fn overwrite(&self, id: Id, params: &Params) -> Result<()> {
        let source = params.id("srcVolumeId", Kind::Volume)?;
        let volume = self.volume(id).await?;
        let permission = self.caller.check_restore(&id.reference()).await?.map_err(|Attached { places, .. }| {
            Error::refused(format!(
                "The volume is {places}, where cached data would not match the new content. Unmount it there, then \
                 detach or unmap it"
            ))
        })?;
        self.release_secure_copy(&volume).await?;
        if self.volume(source).await?.frozen {
            return self.restore(&permission, id, source).await;
        }
        let (taken, _) = self.take_snapshots(vec![(source, base64_names::provisional())], true, 0).await?;
        let temporary = *taken.first().ok_or_else(|| Error::refused("The MDM returned no snapshot"))?;
        let restored = self.restore(&permission, id, temporary).await;
        restored.and(self.remove(temporary).await)
    }

    pub(super) async fn protect(&self, id: Id, params: &Params) -> Result<()> {
        let for_ms = u64::from(params.require::<u32>("retentionPeriodInMin")?) * MINUTE_MS;
        let (volume, properties) = tokio::try_join!(self.volume(id), self.properties(Kind::Volume, Some(id)))?;
        let needs_copy = !volume.frozen && properties.is_read_only(&volume) && properties.ancestor(&volume).is_some();
        let copy = if needs_copy { self.secure_copy(&volume).await? } else { None };
        if needs_copy && copy.is_none() && for_ms != 0 {
            return self.take_secure_copy(id, for_ms).await;
        }
        let protected = copy.unwrap_or(volume);
        if protected.protected_until_ms > formatting::now_ms() + for_ms + MINUTE_MS {
            return Err(Error::refused("The retention period of a secure snapshot cannot be shortened"));
        }
        if for_ms != 0 {
            let snapshot = Kind::Volume.id(protected.id).reference();
            let request = pb::ProtectSnapshotRequest { request: None, snapshot, for_ms };
            self.caller.protect_snapshot(request).await?;
        }
        Ok(())
    }

    pub(super) async fn make_writable(&self, id: Id) -> Result<()> {
        let request = pb::MakeWritableRequest { request: None, snapshot: id.reference() };
        self.caller.make_writable(request).await?;
        Ok(())
    }

    /// Takes mutually consistent snapshots. Returns their ids in target order, and the snapshot group's id.
    async fn take_snapshots(
        &self,
        targets: Vec<(Id, String)>,
        read_only: bool,
        protect_for_ms: u64,
    ) -> Result<(Vec<Id>, Id)> {
        let request = pb::CreateSnapshotsRequest {
            request: None,
            targets: targets
                .into_iter()
                .map(|(id, name)| pb::SnapshotTarget { volume: id.reference(), name })
                .collect(),
            writable: !read_only,
            protect_for_ms,
            plain_names: true,
        };
        let reply = self.caller.create_snapshots(request).await.map_err(with_snapshot_code)?;
        Ok((reply.snapshots.iter().map(|it| Kind::Volume.id(it.id)).collect(), Kind::SnapshotGroup.id(reply.group_id)))
    }

    async fn clone_as_snapshot(&self, source: Id, name: String, read_only: bool) -> Result<Id> {
        let request = pb::CloneVolumeRequest { request: None, source: source.reference(), name };
        let id = Kind::Volume.id(self.caller.clone_volume(request).await.map_err(with_snapshot_code)?.id);
        let rest = async {
            self.set_attributes(id, pb::Attributes { ancestor_id: Some(source.number), ..Default::default() }).await?;
            if read_only { self.limit_access(id, true).await } else { Ok(()) }
        };
        self.roll_back_on_error(id, rest.await).await
    }

    /// Restores a volume from a snapshot. Then removes the safety snapshot that pflex takes of the old content, because
    /// a PowerFlex client does not know of it and would never delete it.
    async fn restore(&self, permission: &MayRestore, id: Id, snapshot: Id) -> Result<()> {
        let volume = id.reference();
        let snapshot = snapshot.reference();
        let request = pb::RestoreVolumeRequest { snapshot, volume, while_mapped: true, ..Default::default() };
        match self.caller.restore_volume(permission, request).await?.safety_snapshot {
            Some(safety) => Ok(self.caller.drop_safety_snapshot(&safety).await?),
            None => Ok(()),
        }
    }
}

fn with_snapshot_code(error: MdmError) -> Error {
    Error::from(error).map_name_conflict(Kind::Volume).code_for(Reason::LimitReached, Code::TooManySnapshots)
}
