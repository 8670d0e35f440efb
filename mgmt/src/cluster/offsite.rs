//! The state of backups and replications in one poll of the cluster. Reading it needs no worker.

use std::time::Duration;

use pflex_admin::mdm_read;
use pflex_common::mdm::MdmError;
use pflex_proto::pb::{
    BackupJob, BackupJobState, BackupTarget, ListBackupJobsRequest, ListRequest, NewestBackup, Peer, Replication,
};
use tokio::time::timeout;
use tonic::Code;

use super::Caller;

/// Timeout of the whole read. Short, so that it never delays the health in the same poll for long.
const TIMEOUT: Duration = Duration::from_secs(1);

/// What the cluster keeps outside its site. Empty if it uses neither feature, or if its MDMs lack them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Offsite {
    pub(crate) targets: Vec<BackupTarget>,
    /// Only the unfinished jobs.
    pub(crate) jobs: Vec<BackupJob>,
    pub(crate) newest: Vec<NewestBackup>,
    pub(crate) peers: Vec<Peer>,
    pub(crate) replications: Vec<Replication>,
}

impl Offsite {
    /// Reads the state; `None` if the leader did not answer in time.
    pub(super) async fn fetch(caller: &Caller) -> Option<Self> {
        let mut state = Self::default();
        let read = async {
            unless_unimplemented(state.read_backups(caller).await)?;
            unless_unimplemented(state.read_replications(caller).await)
        };
        timeout(TIMEOUT, read).await.ok()?.ok()?;
        Some(state)
    }

    /// Returns the replication that the volume of this name belongs to.
    pub(crate) fn replication_of(&self, volume: &str) -> Option<&Replication> {
        self.replications.iter().find(|it| it.volumes.iter().any(|it| it.name == volume && it.volume_id != 0))
    }

    async fn read_backups(&mut self, caller: &Caller) -> Result<(), MdmError> {
        self.targets = mdm_read!(caller, Backups.list_targets(ListRequest::default()))?.targets;
        if !self.targets.is_empty() {
            self.jobs = mdm_read!(caller, Backups.list_jobs(ListBackupJobsRequest::default()))?.jobs;
            self.jobs.retain(is_unfinished);
            self.newest = mdm_read!(caller, Backups.list_newest(ListRequest::default()))?.backups;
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

fn unless_unimplemented(outcome: Result<(), MdmError>) -> Result<(), MdmError> {
    outcome.or_else(|error| if error.code() == Some(Code::Unimplemented) { Ok(()) } else { Err(error) })
}
