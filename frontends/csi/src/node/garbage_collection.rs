//! Removes what is left of volumes that were unmapped without being unstaged, as Kubernetes does when a node is lost.
//!
//! A volume is removed only if the attach service says that its device has failed or is gone, and the client says that
//! it is not mapped. A timeout proves neither, so a paused volume stays. Attachments without a record are ignored.

use std::sync::Arc;
use std::time::Duration;

use pflex_proto::ids::VolumeId;
use tonic::{Code, Status};
use tracing::{info, warn};

use super::{LockedVolume, Node, attachments::has_failed, sdc::Lookup};

const INTERVAL: Duration = Duration::from_secs(5);
/// How long a round waits for one volume, which may be busy with a call. A removal that has started continues.
const VOLUME_TIMEOUT: Duration = Duration::from_secs(1);

impl Node {
    pub(super) async fn collect_garbage_periodically(self: Arc<Self>) {
        loop {
            report(None, self.collect_garbage().await);
            tokio::time::sleep(INTERVAL).await;
        }
    }

    async fn collect_garbage(self: &Arc<Self>) -> Result<(), Status> {
        let mut suspects = self.key_file.ids()?;
        suspects.extend(self.records.ids()?);
        if !suspects.is_empty() {
            for usable in self.attachments.list().await?.iter().filter(|attachment| !has_failed(attachment)) {
                suspects.remove(&VolumeId(usable.volume_id));
            }
        }
        for id in suspects {
            let removal = tokio::time::timeout(VOLUME_TIMEOUT, self.change(id, LockedVolume::remove_if_stale));
            report(Some(id), removal.await.unwrap_or(Ok(())));
        }
        Ok(())
    }
}

impl LockedVolume {
    async fn remove_if_stale(self) -> Result<(), Status> {
        let Some(record) = self.node.records.load(self.id)? else { return self.node.key_file.remove(self.id) };
        if matches!(self.node.sdc.lookup(record.handle()).await?, Lookup::NotMapped(_))
            && self.node.attachments.of(&record).await?.as_ref().is_none_or(has_failed)
        {
            self.remove(&record).await?;
            info!(volume = %record.handle(), "removed the mounts and the device of a volume that is no longer mapped");
        }
        Ok(())
    }
}

/// The client and the attach service are unavailable during each restart, which does not merit a warning.
fn report(id: Option<VolumeId>, outcome: Result<(), Status>) {
    if let Some(status) = outcome.err().filter(|status| status.code() != Code::Unavailable) {
        warn!(volume_id = id.map(|id| id.0), error = status.message(), "cannot remove stale volumes; retrying");
    }
}
