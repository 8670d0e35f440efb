//! The web console's actions on snapshots and clones, offered on a volume's page.

use std::time::Duration;

use pflex_proto::pb::{
    CloneVolumeRequest, CreateSnapshotsRequest, DeleteSnapshotsRequest, RestoreVolumeRequest, SnapshotTarget,
    UndeleteVolumeRequest, snapshots_client::SnapshotsClient,
};

use super::{ActionError, ActionParams, definitions::SnapshotVerb as Verb};
use crate::{cluster::mdm_write, login::Viewer};

/// Deadline of snapshot calls. Longer than the MDM's own snapshot timeout, so that the user sees the MDM's error.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(50);

pub(super) async fn perform(verb: Verb, viewer: &Viewer, params: &ActionParams) -> Result<String, ActionError> {
    let (caller, volume) = (viewer.caller.clone().with_deadline(SNAPSHOT_TIMEOUT), params.text("volume")?);
    match verb {
        Verb::Take => {
            let name = params.text("name")?;
            let message = format!("Snapshot {volume}@{name} was taken.");
            let request =
                CreateSnapshotsRequest { targets: vec![SnapshotTarget { volume, name }], ..Default::default() };
            mdm_write!(caller, SnapshotsClient.create(request))?;
            Ok(message)
        }
        Verb::Clone => {
            let request = CloneVolumeRequest { request: None, source: volume.clone(), name: params.text("name")? };
            let clone = mdm_write!(caller, SnapshotsClient.clone_volume(request))?;
            Ok(format!("Volume {} was cloned from {volume}.", clone.name))
        }
        Verb::Restore => {
            let snapshot = confirmed_snapshot(params, &volume)?;
            let message = format!("Volume {volume} was restored from {snapshot}.");
            let request = RestoreVolumeRequest { snapshot, volume, ..Default::default() };
            let safety = mdm_write!(caller, SnapshotsClient.restore(request))?.safety_snapshot.unwrap_or_default();
            Ok(format!("{message} Its previous content is in snapshot {}.", safety.name))
        }
        Verb::Delete => {
            let snapshot = confirmed_snapshot(params, &volume)?;
            let request = DeleteSnapshotsRequest { snapshots: vec![snapshot.clone()], ..Default::default() };
            mdm_write!(caller, SnapshotsClient.delete(request))?;
            Ok(format!("Snapshot {snapshot} was deleted."))
        }
    }
}

pub(super) async fn undelete(viewer: &Viewer, params: &ActionParams) -> Result<String, ActionError> {
    let request = UndeleteVolumeRequest { request: None, snapshot: params.text("snapshot")? };
    let volume = mdm_write!(viewer.caller, SnapshotsClient.undelete(request))?;
    Ok(format!("Volume {} was restored, with a new id and without its mappings, labels and schedule.", volume.name))
}

/// Returns the snapshot chosen in the form, if the user confirmed by retyping the volume's name.
fn confirmed_snapshot(params: &ActionParams, volume: &str) -> Result<String, ActionError> {
    if params.text("again")? != volume {
        return Err(ActionError::InvalidValue(format!(
            "the confirmation does not match “{volume}”; nothing was changed"
        )));
    }
    params.text("snapshot")
}
