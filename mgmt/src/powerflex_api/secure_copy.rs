//! Retention of a snapshot that is read-only by its access limit alone, such as one that was grown.
//!
//! The MDM protects only snapshots that were never writable. So the gateway takes a protected snapshot of such a
//! snapshot, its secure copy. Each request that would delete or overwrite the original deletes the copy first, which
//! the MDM refuses until the retention period ends.

use pflex_proto::pb::{self};

use super::{
    Result,
    context::RequestContext,
    object_id::{Id, Kind},
};

/// The secure copy of the snapshot `NAME` is called `NAME@powerflex.secure`, and is renamed with it.
const COPY_NAME: &str = "powerflex.secure";

impl RequestContext {
    pub(super) async fn secure_copy(&self, original: &pb::Volume) -> Result<Option<pb::Volume>> {
        if original.frozen {
            return Ok(None);
        }
        match self.volume_named(format!("{}@{COPY_NAME}", original.name)).await {
            Ok(copy) => Ok(Some(copy)),
            Err(error) => error.ignore_missing_volume().map(|()| None),
        }
    }

    pub(super) async fn take_secure_copy(&self, original: Id, protect_for_ms: u64) -> Result<()> {
        let targets = vec![pb::SnapshotTarget { volume: original.reference(), name: COPY_NAME.to_owned() }];
        let request = pb::CreateSnapshotsRequest { targets, protect_for_ms, ..Default::default() };
        self.caller.create_snapshots(request).await?;
        Ok(())
    }

    /// Deletes a volume's secure copy, if it has one. Fails during the retention period.
    pub(super) async fn release_secure_copy(&self, original: &pb::Volume) -> Result<()> {
        if let Some(copy) = self.secure_copy(original).await? {
            let snapshots = vec![Kind::Volume.id(copy.id).reference()];
            let request = pb::DeleteSnapshotsRequest { snapshots, ..Default::default() };
            self.caller.delete_snapshots(request).await?;
        }
        Ok(())
    }
}

pub(super) fn is_secure_copy(volume: &pb::Volume) -> bool {
    volume.name.rsplit_once('@').is_some_and(|(_, name)| name == COPY_NAME)
}

/// Returns references to the secure copies of the `selected` volumes, to be deleted in one command with them.
pub(super) fn references(volumes: &[pb::Volume], selected: impl Fn(&pb::Volume) -> bool) -> Vec<String> {
    let originals: Vec<u64> = volumes.iter().filter(|volume| selected(volume)).map(|volume| volume.id).collect();
    let copies = volumes.iter().filter(|volume| is_secure_copy(volume) && originals.contains(&volume.snapshot_of));
    copies.map(|copy| Kind::Volume.id(copy.id).reference()).collect()
}
