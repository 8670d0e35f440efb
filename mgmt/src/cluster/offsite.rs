//! The state of backups and replications in one poll of the cluster. Reading it needs no worker.

use std::{sync::Arc, time::Duration};

use pflex_admin::mdm_read;
use pflex_common::mdm::MdmError;
use pflex_proto::pb::{
    BackupJob, BackupJobState, BackupTarget, ListBackupJobsRequest, ListRequest, NewestBackup, Peer, Replication,
};
use tokio::time::{Instant, timeout};

use super::Caller;

/// Timeout of the whole read. Short, so that it never delays the health in the same poll for long.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Listing the newest backups this rarely makes the cost independent of their number: 10,000 are listed every 10 s.
const LIST_PAUSE_PER_BACKUP: Duration = Duration::from_millis(1);

/// What the cluster keeps outside its site. Empty if it uses neither feature.
#[derive(Clone, Debug, Default)]
pub(crate) struct Offsite {
    pub(crate) targets: Vec<BackupTarget>,
    /// Only the unfinished jobs.
    pub(crate) jobs: Vec<BackupJob>,
    /// In the order of the volumes' ids.
    pub(crate) newest: Arc<Vec<NewestBackup>>,
    /// When `newest` is listed again.
    pub(crate) newest_until: Option<Instant>,
    pub(crate) peers: Vec<Peer>,
    pub(crate) replications: Vec<Replication>,
}

impl Offsite {
    /// Reads the state; `None` if the leader did not answer in time.
    pub(super) async fn fetch(caller: &Caller, previous: Option<&Self>) -> Option<Self> {
        let mut state = Self::default();
        let read = async {
            state.read_backups(caller, previous).await?;
            state.read_replications(caller).await
        };
        timeout(TIMEOUT, read).await.ok()?.ok()?;
        Some(state)
    }

    /// Returns the newest backup of a volume in any target.
    pub(crate) fn newest_of(&self, volume_id: u64) -> Option<&NewestBackup> {
        let from_first = &self.newest[self.newest.partition_point(|backup| backup.volume_id < volume_id)..];
        from_first.iter().take_while(|backup| backup.volume_id == volume_id).max_by_key(|backup| backup.taken_at_ms)
    }

    /// Returns the replication that the volume of this name belongs to.
    pub(crate) fn replication_of(&self, volume: &str) -> Option<&Replication> {
        self.replications.iter().find(|it| it.volumes.iter().any(|it| it.name == volume && it.volume_id != 0))
    }

    async fn read_backups(&mut self, caller: &Caller, previous: Option<&Self>) -> Result<(), MdmError> {
        self.targets = mdm_read!(caller, Backups.list_targets(ListRequest::default()))?.targets;
        if !self.targets.is_empty() {
            self.jobs = mdm_read!(caller, Backups.list_jobs(ListBackupJobsRequest::default()))?.jobs;
            self.jobs.retain(is_unfinished);
            if let Some(previous) = previous.filter(|it| it.newest_until > Some(Instant::now())) {
                self.newest = Arc::clone(&previous.newest);
                self.newest_until = previous.newest_until;
                return Ok(());
            }
            self.newest = Arc::new(mdm_read!(caller, Backups.list_newest(ListRequest::default()))?.backups);
            let pause = LIST_PAUSE_PER_BACKUP.saturating_mul(u32::try_from(self.newest.len()).unwrap_or(u32::MAX));
            self.newest_until = Some(Instant::now() + pause);
        }
        Ok(())
    }

    async fn read_replications(&mut self, caller: &Caller) -> Result<(), MdmError> {
        self.peers = mdm_read!(caller, Replications.list_peers(ListRequest::default()))?.peers;
        if !self.peers.is_empty() {
            self.replications = mdm_read!(caller, Replications.list(ListRequest::default()))?.replications;
        }
        Ok(())
    }
}

pub(crate) fn is_unfinished(job: &BackupJob) -> bool {
    matches!(job.state(), BackupJobState::Queued | BackupJobState::Running)
}
