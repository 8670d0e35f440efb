//! The lines of `pflex status` about replications and backups. A cluster that uses neither has none.

use std::time::Duration;

use pflex_admin::mdm_read;
use pflex_proto::pb::{BackupJob, ListBackupJobsRequest, NewestBackup, Replication, ReplicationState};

use crate::{
    base::error::Failure,
    cli::{
        backup::job,
        replication::output_record::{self, role_name, state_name},
        shared::{transfer_fields as fields, transfer_fields::format_age, transfer_wait::describe_progress},
    },
    connection::{
        lists::list_all,
        session::{Freshness, Session},
    },
    output::{Record, Value},
};

/// The leader has just answered, so these reads are quick unless it has failed since.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// A stale read may go to a frozen MDM, which must not delay the status of a cluster without a quorum.
const STALE_TIMEOUT: Duration = Duration::from_millis(500);
/// At most this many replications, and as many jobs, get a line, to fit one screen.
const MAX_LINES: usize = 3;

/// Each list is `None` if the MDM did not answer in time.
#[derive(Default)]
pub(super) struct Transfers {
    replications: Option<Vec<Replication>>,
    unfinished_jobs: Option<Vec<BackupJob>>,
    newest_backups: Option<Vec<NewestBackup>>,
}

impl Transfers {
    pub(super) async fn fetch(session: &Session, fresh: Freshness) -> Self {
        let what = "show the status";
        let all_jobs = ListBackupJobsRequest { stale: fresh.is_stale(), job_id: 0 };
        let (replications, jobs, newest) = tokio::join!(
            optional(fresh, async { mdm_read!(session, what, fresh, Replications.list(list_all(fresh))) }),
            optional(fresh, async { mdm_read!(session, what, fresh, Backups.list_jobs(all_jobs)) }),
            optional(fresh, async { mdm_read!(session, what, fresh, Backups.list_newest(list_all(fresh))) }),
        );
        Self {
            replications: replications.map(|reply| reply.replications),
            unfinished_jobs: jobs.map(|reply| reply.jobs.into_iter().filter(|it| !job::is_finished(it)).collect()),
            newest_backups: newest.map(|reply| reply.backups),
        }
    }

    /// Returns the key and the text of each line.
    pub(super) fn lines(&self) -> Vec<(&'static str, String)> {
        let mut replications: Vec<_> = self.replications.iter().flatten().collect();
        replications.sort_by_key(|it| (it.state() == ReplicationState::Replicating, std::cmp::Reverse(it.lag_ms)));
        let mut lines = first_lines("replication:", replications.into_iter().map(replication_line), "replication list");
        if let Some(newest) = self.newest_backup() {
            let age = format_age(newest.age_ms);
            let NewestBackup { volume, target, .. } = newest;
            lines.push(("backup:", format!("the newest is {age} old ({volume} in {target})")));
        }
        lines.extend(first_lines("job:", self.unfinished_jobs.iter().flatten().map(job_line), "backup job list"));
        lines
    }

    pub(super) fn add_to(&self, record: Record) -> Record {
        let replications = |all: &Vec<Replication>| all.iter().map(|it| output_record::record(it).value()).collect();
        let jobs = |all: &Vec<BackupJob>| all.iter().map(|it| job::record(it).value()).collect();
        record
            .hidden("replications", self.replications.as_ref().map(replications).map(Value::List))
            .hidden("backup_jobs", self.unfinished_jobs.as_ref().map(jobs).map(Value::List))
            .hidden("newest_backup", self.newest_backup().map(fields::newest_backup))
    }

    fn newest_backup(&self) -> Option<&NewestBackup> {
        self.newest_backups.iter().flatten().min_by_key(|backup| backup.age_ms)
    }
}

/// Returns `None` if the read fails or is slow, so that it cannot hold up the status.
pub(super) async fn optional<T>(fresh: Freshness, read: impl Future<Output = Result<T, Failure>>) -> Option<T> {
    let timeout = if fresh.is_stale() { STALE_TIMEOUT } else { LEADER_TIMEOUT };
    tokio::time::timeout(timeout, read).await.ok()?.ok()
}

pub(super) fn first_lines(
    key: &'static str,
    mut texts: impl Iterator<Item = String>,
    command: &str,
) -> Vec<(&'static str, String)> {
    let mut lines: Vec<_> = texts.by_ref().take(MAX_LINES).map(|text| (key, text)).collect();
    if let more @ 1.. = texts.count() {
        lines.push((key, format!("and {more} more (`pflex {command}`)")));
    }
    lines
}

fn replication_line(it: &Replication) -> String {
    let lag = it.lag_ms.map(|lag| format!(", lag {} (RPO {})", format_age(lag), format_age(it.rpo_ms)));
    let role = role_name(it.role());
    let state = state_name(it.state());
    format!("{}: {role}, peer {}, {state}{}", it.name, it.peer, lag.unwrap_or_default())
}

fn job_line(it: &BackupJob) -> String {
    let progress = it.progress.map(|progress| format!(", {}", describe_progress(progress))).unwrap_or_default();
    let object = if it.volumes.is_empty() { it.target.clone() } else { it.volumes.join(",") };
    format!("{} job {} ({object}) is {}{progress}", job::kind_name(it.kind()), it.id, job::state_name(it.state()))
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::ReplicationRole;

    use super::*;

    #[test]
    fn only_features_in_use_have_lines_and_trouble_comes_first() {
        assert!(Transfers::default().lines().is_empty());
        let replication = |state: ReplicationState| Replication {
            name: "shop".into(),
            peer: "b".into(),
            role: ReplicationRole::Primary.into(),
            state: state.into(),
            rpo_ms: 15_000,
            lag_ms: Some(7_300),
            ..Replication::default()
        };
        let mut replications = vec![replication(ReplicationState::Replicating); 4];
        replications.push(replication(ReplicationState::Paused));
        let lines = Transfers { replications: Some(replications), ..Transfers::default() }.lines();
        assert_eq!(lines[0].1, "shop: primary, peer b, paused, lag 7 s (RPO 15 s)");
        assert_eq!(lines[MAX_LINES..], [("replication:", "and 2 more (`pflex replication list`)".to_owned())]);
    }
}
