//! Snapshots, and restoring a volume from one.

use pflex_proto::{
    grpc_error_status::Reason,
    id_in_place_of_name::by_id,
    pb::{DeleteSnapshotsRequest, RestoreVolumeReply, RestoreVolumeRequest, SnapshotsReply, SnapshotsRequest, Volume},
};

use crate::{
    Admin, MdmError, mdm_read,
    operation::{is_not_found, refusal},
};

operations! {
    create_snapshots = Snapshots.create(CreateSnapshotsRequest) -> CreateSnapshotsReply;
    delete_snapshots = Snapshots.delete(DeleteSnapshotsRequest) -> DeleteSnapshotsReply;
    protect_snapshot = Snapshots.protect(ProtectSnapshotRequest) -> Volume;
    make_writable = Snapshots.make_writable(MakeWritableRequest) -> Volume;
}

/// A volume that is or may be attached. That refuses a restore, because even a read-only device keeps serving the
/// previous content from its host's page cache.
#[derive(Debug)]
pub struct Attached {
    /// Like "attached at /dev/pflex/db on sdc1".
    pub places: String,
    volume: String,
}

/// The permission to restore one volume, which only [`Admin::check_restore`] and [`Attached::accept`] give.
#[derive(Debug)]
pub struct MayRestore(String);

impl Attached {
    /// Allows the restore, for a user who was warned and takes care of the hosts.
    pub fn accept(self) -> MayRestore {
        MayRestore(self.volume)
    }
}

impl Admin {
    /// Lists the snapshots of `volume`, or of all volumes if that is empty, from all pages.
    pub async fn snapshots(&self, volume: &str, group: Option<u64>) -> Result<SnapshotsReply, MdmError> {
        let volume = volume.to_owned();
        let group_id = group.unwrap_or(0);
        let mut request = SnapshotsRequest { stale: self.is_stale, volume, group_id, ..SnapshotsRequest::default() };
        let mut all = SnapshotsReply::default();
        loop {
            let page = mdm_read!(self, Snapshots.list(request.clone()))?;
            all.snapshots.extend(page.snapshots);
            all.levels.extend(page.levels);
            if page.next_after_id == 0 {
                return Ok(all);
            }
            request.after_id = page.next_after_id;
        }
    }

    /// Asks the volume's clients whether it can be restored. If there is no such volume, the restore reports that.
    pub async fn check_restore(&self, volume: &str) -> Result<Result<MayRestore, Attached>, MdmError> {
        let places = match self.volume(volume).await {
            Err(error) if is_not_found(&error) => None,
            volume => self.where_attached(&volume?).await?,
        };
        let volume = volume.to_owned();
        Ok(match places {
            Some(places) => Err(Attached { places, volume }),
            None => Ok(MayRestore(volume)),
        })
    }

    /// Replaces a volume's content with that of a snapshot. A safety snapshot keeps the previous content.
    pub async fn restore_volume(
        &self,
        MayRestore(checked): &MayRestore,
        request: RestoreVolumeRequest,
    ) -> Result<RestoreVolumeReply, MdmError> {
        // A request without a volume restores the snapshot's own.
        if !request.volume.is_empty() && request.volume != *checked {
            return Err(refusal(
                Reason::Invalid,
                format!("volume {}: only volume {checked} was checked", request.volume),
            ));
        }
        write_once!(self, Snapshots.restore(request))
    }

    /// Makes a restore irreversible, by deleting its safety snapshot unless that is gone.
    pub async fn drop_safety_snapshot(&self, snapshot: &Volume) -> Result<(), MdmError> {
        let request = DeleteSnapshotsRequest { snapshots: vec![by_id(snapshot.id)], ..Default::default() };
        match self.delete_snapshots(request).await {
            Err(error) if is_not_found(&error) => Ok(()),
            deleted => deleted.map(drop),
        }
    }
}

#[cfg(test)]
mod tests {
    use pflex_common::{mdm::MdmClient, net::TlsContext};

    use super::*;

    #[tokio::test]
    async fn the_permission_to_restore_is_for_one_volume() {
        let admin = Admin::new(MdmClient::new("test", Vec::new(), &TlsContext::plaintext()));
        let request = RestoreVolumeRequest { volume: "db".into(), ..Default::default() };
        let refused = admin.restore_volume(&MayRestore("logs".into()), request).await.unwrap_err();
        assert_eq!(refused.reason(), Some(Reason::Invalid));
    }
}
