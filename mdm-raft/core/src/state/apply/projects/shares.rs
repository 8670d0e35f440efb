//! A project's share of each bounded table that its credentials can fill (invariant I12).

use pflex_proto::pb::{EntityKind, ErrorCause};

use crate::{
    command::{
        Body, Command, ErrorCode,
        proto::{self, CutPurpose, backup_command::Action as Backup, nvme_command::Action as Nvme},
    },
    state::{
        Checksum, Tag,
        apply::CommandRejection,
        feature,
        limits::{
            MAX_BACKUP_JOBS, MAX_BARRIERS, MAX_CONCURRENT_MOVES, MAX_CREDENTIALS, MAX_HOSTS, MAX_POLICIES, MAX_SDCS,
            MAX_SESSIONS, MAX_VOLUMES, SESSION_IDLE_MS, share_of,
        },
        model::Credential,
        project_bugs::ProjectBug,
    },
};

/// A table that refuses new rows when it is full. Join tokens have had a share since 0.6.0, in their handler.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::state::apply) enum Shared {
    Volumes,
    Clients,
    Hosts,
    Schedules,
    Barriers,
    Moves,
    BackupJobs,
    Sessions,
    Logins,
}

impl Shared {
    const fn limit_and_rows(self) -> (usize, &'static str) {
        match self {
            Self::Volumes => (MAX_VOLUMES, "volumes and snapshots"),
            Self::Clients => (MAX_SDCS, "clients"),
            Self::Hosts => (MAX_HOSTS, "NVMe hosts"),
            Self::Schedules => (MAX_POLICIES, "schedules"),
            Self::Barriers => (MAX_BARRIERS, "snapshots in progress"),
            Self::Moves => (MAX_CONCURRENT_MOVES, "concurrent volume moves"),
            Self::BackupJobs => (MAX_BACKUP_JOBS, "unfinished backup jobs"),
            Self::Sessions => (MAX_SESSIONS, "API sessions"),
            Self::Logins => (MAX_CREDENTIALS, "logins and login codes"),
        }
    }
}

impl feature::Projects {
    /// Refuses a project's command whose rows would exceed one of its shares.
    pub(super) fn check_shares(&self, command: &Command, body: &Body) -> Result<(), CommandRejection> {
        self.demand(body).into_iter().try_for_each(|(table, more)| self.check_share(&command.project, table, more))
    }

    /// Checks that `project`, which may be empty, may have `more` rows in a table.
    pub(in crate::state::apply) fn check_share(
        &self,
        project: &str,
        table: Shared,
        more: usize,
    ) -> Result<(), CommandRejection> {
        if project.is_empty() || more == 0 || !self.has_boundary_rules() || ProjectBug::NoShares.is_planted() {
            return Ok(());
        }
        let (limit, rows) = table.limit_and_rows();
        let share = share_of(limit);
        if more <= share && !self.has_more_than(project, table, share - more) {
            return Ok(());
        }
        let what = format!("the limit of {share} {rows} of one project is reached");
        let ends_soon = matches!(table, Shared::Barriers | Shared::Moves);
        let cause = if ends_soon { ErrorCause::Busy } else { ErrorCause::Unspecified };
        Err(CommandRejection::new(ErrorCode::Limit, format!("project {project}"), what).because(cause))
    }

    /// Whether a full log must drop a row of `project`, which has `rows` of them, rather than its oldest row.
    pub(in crate::state::apply) fn drops_own_rows(&self, project: &str, rows: usize, limit: usize) -> bool {
        !project.is_empty() && self.has_boundary_rules() && rows > share_of(limit) && !ProjectBug::NoShares.is_planted()
    }

    /// Returns the most rows that a command adds.
    fn demand(&self, body: &Body) -> Vec<(Shared, usize)> {
        let unless_known = |kind, name: &str| usize::from(self.entity(kind, name).is_none());
        match body {
            Body::OpenClientSession(_) => vec![(Shared::Sessions, 1)],
            Body::CreateLoginCode(_) => vec![(Shared::Logins, 1)],
            Body::CreateVolume(create) => vec![(Shared::Volumes, unless_known(EntityKind::Volume, &create.name))],
            Body::UndeleteVolume(_) => vec![(Shared::Volumes, 1)],
            Body::CreateSdc(create) => vec![(Shared::Clients, unless_known(EntityKind::Sdc, &create.name))],
            Body::Nvme(proto::NvmeCommand { action: Some(Nvme::CreateHost(_)) }) => {
                vec![(Shared::Clients, 1), (Shared::Hosts, 1)]
            }
            Body::SetPolicy(set) => vec![(Shared::Schedules, unless_known(EntityKind::Schedule, &set.name))],
            Body::BeginCut(begin) if begin.purpose() == CutPurpose::Shrink => vec![(Shared::Barriers, 1)],
            Body::BeginCut(begin) => vec![(Shared::Volumes, begin.targets.len()), (Shared::Barriers, 1)],
            Body::BeginMove(begin) => {
                let volume = self.volume_by_name(&self.resolve(EntityKind::Volume, &begin.volume));
                let more = usize::from(volume.is_some_and(|volume| self.volumes().move_of(volume).is_none()));
                vec![(Shared::Moves, more), (Shared::Barriers, more)]
            }
            Body::Backup(command) => match &command.action {
                Some(Backup::StartBackup(start)) => {
                    vec![(Shared::BackupJobs, 1), (Shared::Volumes, start.sources.len()), (Shared::Barriers, 1)]
                }
                Some(Backup::StartRestore(start)) => {
                    let chosen =
                        if start.names.is_empty() { command.manifest_volumes().len() } else { start.names.len() };
                    // A restore in place also takes a safety snapshot.
                    vec![(Shared::BackupJobs, 1), (Shared::Volumes, if start.in_place { 2 * chosen } else { chosen })]
                }
                Some(Backup::StartVerifyOrDelete(_)) => vec![(Shared::BackupJobs, 1)],
                _adds_no_row => Vec::new(),
            },
            _adds_no_row => Vec::new(),
        }
    }

    /// Visits the rows of a large table only if its index leaves the answer open.
    fn has_more_than(&self, project: &str, table: Shared, most: usize) -> bool {
        let tag = Tag::ChargedTo(Checksum::of(project));
        let is_own = |id| self.volume(id).is_some_and(|volume| volume.project == project);
        let rows = match table {
            Shared::Volumes => {
                let usage = self.usage(project);
                let rows = usage.volumes + usage.snapshots + self.volumes.tagged(tag).len();
                // Each volume is in at most one barrier.
                let to_come = || self.in_barriers(project).filter(|(it, _)| it.purpose.makes_volumes()).count();
                return 2 * rows > most && rows + to_come() > most;
            }
            Shared::Sessions => {
                let sessions = self.sessions.tagged(tag);
                let idle_before = self.log_time().get().saturating_sub(SESSION_IDLE_MS);
                return sessions.len() > most && sessions.filter(|it| it.last_seen.get() >= idle_before).count() > most;
            }
            Shared::Logins => {
                let credentials = self.accounts.credentials();
                let is_held = |it: &&Credential| {
                    let user = it.user.and_then(|id| self.accounts.users().get(id));
                    !it.is_expired(self.log_time()) && user.is_some_and(|user| user.project == project)
                };
                return credentials.len() > most && credentials.values().filter(is_held).count() > most;
            }
            Shared::Clients => self.sdcs.tagged(tag).len(),
            Shared::Hosts => self.sdcs.tagged(tag).filter(|sdc| sdc.nvme_host.is_some()).count(),
            Shared::Schedules => self.policies.values().filter(|policy| policy.project == project).count(),
            Shared::Barriers => {
                self.barriers.values().filter(|it| it.volumes.first().is_some_and(|one| is_own(one.volume))).count()
            }
            Shared::Moves => {
                let requested = self.volumes().all_moves().filter(|(_, moving)| !moving.background);
                requested.filter(|(_, moving)| moving.volumes.first().is_some_and(|id| is_own(*id))).count()
            }
            Shared::BackupJobs => self.backups().all_backup_jobs().filter(|job| job.project == project).count(),
        };
        rows > most
    }
}
