//! Volumes.

use pflex_proto::{
    id_in_place_of_name::by_id,
    pb::{CancelMoveRequest, DeleteRequest, DeleteSnapshotsRequest, ListRequest, ShowMoveRequest, SnapshotsRequest},
};
use tonic::Code;

use crate::{Admin, MdmError, mdm_read, operation::is_not_found};

operations! {
    create_volume = Admin.create_volume(CreateVolumeRequest) -> Volume;
    rename_volume = Admin.rename_volume(RenameRequest) -> Volume;
    grow_volume = Admin.resize_volume(ResizeVolumeRequest) -> Volume;
    shrink_volume = Snapshots.shrink(ShrinkVolumeRequest) -> Volume;
    delete_volume = Admin.delete_volume(DeleteRequest) -> DeleteReply;
    undelete_volume = Snapshots.undelete(UndeleteVolumeRequest) -> Volume;
    clone_volume = Snapshots.clone_volume(CloneVolumeRequest) -> Volume;
    move_volume = Relocation.move_volume(MoveVolumeRequest) -> MoveVolumeReply;
    cancel_move = Relocation.cancel_move(CancelMoveRequest) -> CancelMoveReply;
    keep_replicas = Topology.keep_replicas(KeepReplicasRequest) -> KeepReplicasReply;
    rewrap_keys = VolumeKeys.rewrap(RewrapKeysRequest) -> RewrapKeysReply;
}

impl Admin {
    /// Deletes a volume and these snapshots of it. The volume goes last, so that an interrupted deletion can be
    /// repeated.
    pub async fn delete_volume_with(&self, name: &str, snapshots: Vec<String>) -> Result<(), MdmError> {
        let request = DeleteRequest { request: None, name: name.to_owned() };
        if !snapshots.is_empty() {
            if !self.is_dry_run {
                self.check_deletion(request.clone()).await?;
            }
            self.delete_snapshots(DeleteSnapshotsRequest { snapshots, ..Default::default() }).await?;
        }
        self.delete_volume(request).await.map(drop)
    }

    /// Deletes a temporary volume with its mappings and snapshots, unless it is already gone.
    pub async fn discard_volume(&self, id: u64) -> Result<(), MdmError> {
        let name = by_id(id);
        let delete = async {
            let mappings = self.volume(&name).await?.mappings;
            if mdm_read!(self, Relocation.show_move(ShowMoveRequest { volume: name.clone() }))?.moving.is_some() {
                self.cancel_move(CancelMoveRequest { request: None, volume: name.clone() }).await?;
            }
            for mapping in mappings {
                self.ensure_unmapped(id, mapping.sdc_id).await?;
            }
            let snapshots = self.snapshots(&name, None).await?.snapshots.iter().map(|it| by_id(it.id)).collect();
            self.delete_snapshots(DeleteSnapshotsRequest { snapshots, ..Default::default() }).await?;
            self.delete_volume(DeleteRequest { request: None, name: name.clone() }).await.map(drop)
        };
        match delete.await {
            // What was not found may also have been one of its snapshots.
            Err(error) if is_not_found(&error) && self.volume(&name).await.is_err_and(|it| is_not_found(&it)) => Ok(()),
            deleted => deleted,
        }
    }

    /// Whether snapshots of a deleted volume still take space. A failed lookup only omits that warning.
    pub async fn has_snapshots(&self, volume: &str) -> bool {
        let request = SnapshotsRequest { volume: volume.to_owned(), limit: 1, ..Default::default() };
        mdm_read!(self, Snapshots.list(request)).is_ok_and(|left| !left.snapshots.is_empty())
    }

    /// A volume that cannot be deleted must keep its snapshots.
    async fn check_deletion(&self, request: DeleteRequest) -> Result<(), MdmError> {
        // Find the leader first: a follower of an older release would not redirect a dry run to it.
        mdm_read!(self, Admin.list_domains(ListRequest::default()))?;
        match self.dry_run().delete_volume(request).await {
            Err(error) if error.code() == Some(Code::Unimplemented) => {
                tracing::warn!("the MDM leader runs an older release, which cannot check the deletion first");
                Ok(())
            }
            checked => checked.map(drop),
        }
    }
}
