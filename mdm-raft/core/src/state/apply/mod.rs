//! Applies commands to the state. Each kind of object has its own file; this one has the steps that all commands share.

mod accounts;
mod audit;
mod auth;
mod cluster;
mod commands;
mod erasure;
mod health;
mod internal_volumes;
mod nvme;
mod pg;
mod projects;
mod rebuild;
mod recovery;
mod replication;
mod snapshot;
mod topology;
mod validate;
mod verification;
mod volume;
mod volume_backup;

use pflex_proto::{
    ids::{LogTime, Revision},
    pb::ErrorCause,
};

pub(super) use self::{accounts::Accounts, replication::peers::Peers, volume_backup::BackupTables};
pub use self::{pg::split::listed, snapshot::schedule::SnapshotObstacle};
use super::{
    Applied, MapEvent, State, each_table,
    model::{Moment, Position},
    rows::config::ConfigRow,
};
use crate::command::{Answer, COMMAND_VERSION, Command, ErrorCode, Outcome, proto, releases::LAST_UNRECORDED_VERSION};

/// What applying a Raft command needs besides the state and the command: its revision and time.
#[derive(Clone, Copy, Debug)]
struct Context {
    revision: Revision,
    /// The revision of the previous command. Raft's internal entries may lie in between.
    previous: Revision,
    log_time: LogTime,
    /// The proposer's wall clock, for display. It affects only the end of a snapshot's deletion protection, together
    /// with log time.
    wall_time_ms: u64,
}

impl Context {
    const fn moment(self) -> Moment {
        Moment { revision: self.revision, at: self.log_time, wall_ms: self.wall_time_ms }
    }
}

/// Why the state machine rejected a command; nothing was changed.
#[derive(Debug)]
struct CommandRejection {
    code: ErrorCode,
    object: String,
    what: String,
    cause: ErrorCause,
    discreet: Option<Box<projects::Discreet>>,
}

impl CommandRejection {
    fn new(code: ErrorCode, object: impl Into<String>, what: impl Into<String>) -> Self {
        Self { code, object: object.into(), what: what.into(), cause: ErrorCause::Unspecified, discreet: None }
    }

    fn because(self, cause: ErrorCause) -> Self {
        Self { cause, ..self }
    }

    fn into_answer(self) -> Answer {
        Answer::Error(self.into_error())
    }

    fn into_error(self) -> proto::Error {
        proto::Error { code: self.code.into(), what: self.what, object: self.object, cause: self.cause.into() }
    }
}

type Effect = Result<Answer, CommandRejection>;

/// Returns the result of a command that changed the object `id`.
fn done(id: impl Into<u64>) -> Effect {
    Ok(Answer::Done(proto::Done { id: id.into() }))
}

/// Returns the result of a command that created the object `id`, or found that it `existed`.
fn created(id: impl Into<u64>, existed: bool) -> Effect {
    Ok(Answer::Created(proto::Created { id: id.into(), existed }))
}

impl State {
    /// Executes a command. `revision` is its Raft log index and `log_time` its time in that log (S17).
    ///
    /// # Panics
    /// If the command is newer than this binary supports, or out of order. Skipping or misapplying it would make the
    /// MDMs' states diverge, so this MDM halts instead (I8). In debug builds, also if an invariant is broken.
    pub fn apply(&mut self, revision: Revision, log_time: LogTime, command: &Command) -> Applied {
        assert!(
            command.version <= COMMAND_VERSION,
            "Raft log entry {revision} has command version {}, but this binary supports only \
                 {COMMAND_VERSION}; upgrade this MDM",
            command.version
        );
        let position = self.position();
        assert!(
            revision > position.revision,
            "Raft log entry {revision} is applied out of order, after {}",
            position.revision
        );
        let log_time = log_time.max(position.log_time);
        let recorded = if command.version > LAST_UNRECORDED_VERSION { command.version } else { 0 };
        let command_version_used = position.command_version_used.max(recorded);
        self.config.put(ConfigRow::Position(Position { revision, log_time, command_version_used, ..position }));

        let context = Context { revision, previous: position.revision, log_time, wall_time_ms: command.wall_time_ms };
        let outcome = self.execute_once(context, command);

        self.update_derived_state(context);
        if cfg!(debug_assertions) {
            let held = pflex_base::scan_probe::unrecorded(|| {
                self.invariants().check_step()?;
                self.invariants().check()?;
                self.invariants().check_projects(Some(command))
            });
            assert!(held.is_ok(), "Raft log entry {revision} broke an invariant: {}", held.err().unwrap_or_default());
        }
        let events = self.map_changes().into_iter().map(|change| MapEvent { revision, change }).collect();
        let mut rows = Vec::new();
        each_table!(self, table => table.drain(&mut rows));
        Applied { outcome, rows, events }
    }

    /// Updates the derived state, such as pool totals, from the rows that the current command changed.
    fn update_derived_state(&mut self, Context { revision, log_time, wall_time_ms, .. }: Context) {
        self.recovery_mut().adopt_late_trees();
        self.recovery_mut().drop_reports_of_served_pgs();
        self.drop_orphaned_properties();
        self.projects_mut().add_missing();
        self.refresh_names();
        self.cut_links_between_projects();
        self.replications_mut().repair_replications_after_recovery();
        self.replications_mut().advance_standbys();
        self.backups.follow(&self.sdcs, &self.policies, &self.volumes);
        self.volumes_mut().sync_internal_volumes();
        self.nvme_mut().follow_nvme();
        self.snapshots_mut().update_barriers(revision);
        self.health_mut().extend_losses_to_clones();
        self.verification_mut().follow_strays();
        self.verification_mut().update_differences();
        self.refresh_totals();
        self.rebuild_mut().update_jobs(Moment { revision, at: log_time, wall_ms: wall_time_ms });
    }

    /// Executes the command's body, without checking whether it is a retry.
    fn execute(&mut self, context: Context, command: &Command) -> Outcome {
        // Before ids are replaced, so that a refusal does not tell the name of another project's object.
        let allowed = self.projects().authorize(command);
        let command = &*self.admin().with_names(command);
        let answer = match allowed.and_then(|()| self.dispatch(context, command)) {
            Ok(answer) => {
                self.projects_mut().adopt_created(&command.project);
                self.erasure_mut().cancel_stalled_holder_moves();
                if let Some(body) = &command.body {
                    self.audit_mut().record_event(context, command, body);
                }
                self.pgs_mut().stamp_changed_pgs(context.revision);
                answer
            }
            Err(refusal) => {
                debug_assert!(
                    !self.has_effects(),
                    "internal error: a refused command changed the MDM state: {refusal:?}"
                );
                self.projects().refusal_for(&command.project, refusal).into_answer()
            }
        };
        Outcome::new(context.revision, answer)
    }
}
