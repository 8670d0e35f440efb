//! The lists of backups and replication.

mod backup_rows;
mod catalog;
mod replication_rows;

use pflex_admin::mdm_read;
use pflex_common::mdm::MdmError;
use pflex_proto::pb::{ListBackupJobsRequest, ListRequest, TransferProgress};

use super::{
    List,
    columns::Column,
    table::{Integer, Table},
};
use crate::{cluster::is_unfinished, formatting, login::Viewer, web::App};
pub(crate) use catalog::Catalog;
pub(crate) use replication_rows::{replication_role, replication_state};

/// Identifies one of the lists of backups and replication.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OffsiteList {
    Backups,
    Targets,
    Jobs,
    Schedules,
    Newest,
    Replications,
    Peers,
}

impl List {
    pub(crate) const BACKUPS: Self = Self::Offsite(OffsiteList::Backups);
    pub(crate) const BACKUP_TARGETS: Self = Self::Offsite(OffsiteList::Targets);
    pub(crate) const BACKUP_JOBS: Self = Self::Offsite(OffsiteList::Jobs);
    pub(crate) const BACKUP_SCHEDULES: Self = Self::Offsite(OffsiteList::Schedules);
    pub(crate) const NEWEST_BACKUPS: Self = Self::Offsite(OffsiteList::Newest);
    pub(crate) const REPLICATIONS: Self = Self::Offsite(OffsiteList::Replications);
    pub(crate) const PEERS: Self = Self::Offsite(OffsiteList::Peers);

    /// Returns the lists whose forms and first rows this list's page also shows.
    pub(crate) const fn sections(self) -> &'static [Self] {
        match self {
            Self::BACKUPS | Self::REPLICATIONS => self.related(),
            _ => &[],
        }
    }
}

impl OffsiteList {
    pub(super) const fn path(self) -> &'static str {
        match self {
            Self::Backups => "/backups",
            Self::Targets => "/backup-targets",
            Self::Jobs => "/backup-jobs",
            Self::Schedules => "/backup-schedules",
            Self::Newest => "/newest-backups",
            Self::Replications => "/replications",
            Self::Peers => "/peers",
        }
    }

    pub(super) const fn title(self) -> &'static str {
        match self {
            Self::Backups => "Backups",
            Self::Targets => "Backup targets",
            Self::Jobs => "Backup jobs",
            Self::Schedules => "Backup schedules",
            Self::Newest => "Newest backups",
            Self::Replications => "Replications",
            Self::Peers => "Peers",
        }
    }

    pub(super) const fn noun(self) -> Option<&'static str> {
        match self {
            Self::Targets => Some("backup target"),
            Self::Replications => Some("replication"),
            Self::Peers => Some("peer"),
            Self::Backups | Self::Jobs | Self::Schedules | Self::Newest => None,
        }
    }

    pub(super) const fn related(self) -> &'static [List] {
        match self {
            Self::Backups => &[List::BACKUP_TARGETS, List::BACKUP_JOBS, List::BACKUP_SCHEDULES, List::NEWEST_BACKUPS],
            Self::Targets | Self::Jobs | Self::Newest => &[List::BACKUPS],
            Self::Schedules => &[List::BACKUPS, List::Schedules],
            Self::Replications => &[List::PEERS],
            Self::Peers => &[List::REPLICATIONS],
        }
    }

    pub(super) const fn columns(self) -> &'static [Column] {
        match self {
            Self::Backups => backup_rows::BACKUP_COLUMNS,
            Self::Targets => backup_rows::TARGET_COLUMNS,
            Self::Jobs => backup_rows::JOB_COLUMNS,
            Self::Schedules => backup_rows::SCHEDULE_COLUMNS,
            Self::Newest => backup_rows::NEWEST_COLUMNS,
            Self::Replications => replication_rows::REPLICATION_COLUMNS,
            Self::Peers => replication_rows::PEER_COLUMNS,
        }
    }

    /// Fetches the list; `name` selects one object of a list that has detail pages.
    pub(super) async fn table(self, app: &App, viewer: &Viewer, name: &str) -> Result<Table, MdmError> {
        let name = if self.noun().is_some() { name } else { "" };
        let caller = &viewer.caller;
        let list = ListRequest { stale: false, name: name.to_owned(), brief: false };
        let rows = match self {
            Self::Backups => return backups(app, viewer, "").await,
            Self::Targets => {
                let targets = mdm_read!(caller, Backups.list_targets(list))?.targets;
                targets.into_iter().map(backup_rows::target).collect()
            }
            Self::Jobs => {
                let mut jobs = mdm_read!(caller, Backups.list_jobs(ListBackupJobsRequest::default()))?.jobs;
                jobs.sort_by_key(|job| std::cmp::Reverse((is_unfinished(job), job.id)));
                jobs.into_iter().map(backup_rows::job).collect()
            }
            Self::Schedules => {
                let schedules = mdm_read!(caller, Backups.list_schedules(list))?.schedules;
                schedules.into_iter().map(backup_rows::schedule).collect()
            }
            Self::Newest => {
                let mut newest = mdm_read!(caller, Backups.list_newest(list))?.backups;
                // The volumes that would lose the most come first.
                newest.sort_by_key(|backup| backup.taken_at_ms);
                newest.into_iter().map(backup_rows::newest).collect()
            }
            Self::Replications => {
                let replications = mdm_read!(caller, Replications.list(list))?.replications;
                replications.into_iter().map(replication_rows::replication).collect()
            }
            Self::Peers => {
                let peers = mdm_read!(caller, Replications.list_peers(list))?.peers;
                peers.into_iter().map(replication_rows::peer).collect()
            }
        };
        Ok(Table { columns: self.columns(), rows, warning: None })
    }
}

/// Fetches the backups in `target`, or in all targets if it is empty, newest first. The table's warning names the
/// targets that could not be read.
pub(crate) async fn backups(app: &App, viewer: &Viewer, target: &str) -> Result<Table, MdmError> {
    let listings = app.backups.list(viewer, target).await?;
    let mut backups: Vec<_> =
        listings.iter().flat_map(|it| it.backups.iter().map(|backup| (backup, it.target.as_str()))).collect();
    // An id begins with the backup's time, and a damaged backup has nothing else.
    backups.sort_by(|(a, _), (b, _)| (b.id.get(..15), b.taken_at_ms).cmp(&(a.id.get(..15), a.taken_at_ms)));
    let rows = backups.into_iter().map(|(backup, target)| backup_rows::backup(backup, target)).collect();
    let problems: Vec<_> = listings.iter().filter_map(|it| it.problem.as_deref()).collect();
    Ok(Table {
        columns: backup_rows::BACKUP_COLUMNS,
        rows,
        warning: (!problems.is_empty()).then(|| problems.join("; ")),
    })
}

/// Returns the cells of the columns `done_bytes`, `total_bytes` and `bytes_per_second`.
fn progress_cells(progress: Option<TransferProgress>) -> [Option<Integer>; 3] {
    let Some(progress) = progress else { return [None, None, None] };
    [
        Some(Integer::Progress(progress.done_bytes, progress.total_bytes)),
        progress.total_bytes.map(Integer::Bytes),
        (progress.bytes_per_second != 0).then_some(Integer::Bandwidth(progress.bytes_per_second)),
    ]
}

fn bandwidth_limit(bytes_per_second: u64) -> Integer {
    Integer::Limit(bytes_per_second, format!("{}/s", formatting::size(bytes_per_second)))
}
