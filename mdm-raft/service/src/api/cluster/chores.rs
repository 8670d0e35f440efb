//! The leader's care of the nodes: keeps their rows, and takes the steps of their chores and of the upgrade.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use pflex_mdm_core::{
    command::proto::change_node::Change,
    planner::chores::{
        Progress, Scene, Step, Task, records,
        upgrade::{self, Programs},
    },
    state::{
        State,
        limits::{MAX_CONTROL_DAEMONS, MAX_SDCS, MAX_SDS},
        model::{ChoreKind, Upgrade},
    },
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::ProcessId,
    pb::{self, InstalledProgram},
};
use tonic::Status;

use super::membership::Membership;
use crate::api::Mdm;

const BUSY_INTERVAL: Duration = Duration::from_millis(200);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// A refused step is a log entry too, so it is not repeated at once.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// A command that runs on the node may depend on its MDM's certificate. It gets this long to take that last step itself,
/// and so to learn the outcome.
const MDM_DELAY: Duration = Duration::from_secs(3);
/// Each daemon has two processes in an upgrade. More than that are daemons that keep restarting.
const MAX_PROGRAMS: usize = 4 * (MAX_SDS + MAX_SDCS + MAX_CONTROL_DAEMONS);
/// The texts of a report end up in the upgrade's row.
const MAX_TEXT_CHARS: usize = 200;

/// Drives all chores while this MDM leads.
#[derive(Clone)]
pub(crate) struct Chores {
    mdm: Mdm,
    membership: Membership,
    /// With the revision of the upgrade that they were reported in.
    programs: Arc<Mutex<(u64, Programs)>>,
}

/// When the next step of a chore is due, by the chore's revision.
#[derive(Default)]
struct Delays {
    retries: BTreeMap<u64, Instant>,
    mdms: BTreeMap<u64, Instant>,
}

impl Chores {
    pub(in crate::api) fn new(mdm: &Mdm, membership: &Membership) -> Self {
        Self { mdm: mdm.clone(), membership: membership.clone(), programs: Arc::default() }
    }

    /// Runs until this MDM shuts down.
    pub(in crate::api) async fn run(self) {
        let lead = || async {
            let mut delays = Delays::default();
            loop {
                let is_busy = self.mdm.read_local(|state| {
                    let mut chores = state.nodes().with_chores();
                    chores.any(|(_, it)| it.kind() != ChoreKind::Turn) || state.nodes().running_upgrade().is_some()
                });
                tokio::time::sleep(if is_busy { BUSY_INTERVAL } else { IDLE_INTERVAL }).await;
                if let Err(error) = self.step(&mut delays).await {
                    tracing::debug!("cannot tend the nodes now: {}", error.message());
                }
            }
        };
        self.mdm.while_leader(lead, || self.programs().1.clear()).await;
    }

    /// Takes a part of a health report, and returns whether an upgrade is running.
    pub(in crate::api) fn record_program(&self, process: ProcessId, program: Option<InstalledProgram>) -> bool {
        let Some(revision) = self.mdm.read_local(|state| Some(state.nodes().running_upgrade()?.revision)) else {
            return false;
        };
        let bounded = |text: &str| text.chars().filter(|c| !c.is_control()).take(MAX_TEXT_CHARS).collect();
        let program =
            program.map(|it| InstalledProgram { version: bounded(&it.version), problem: bounded(&it.problem), ..it });
        let mut programs = self.programs();
        if programs.0 != revision || programs.1.len() >= MAX_PROGRAMS {
            *programs = (revision, Programs::new());
        }
        programs.1.insert(process, program);
        true
    }

    /// Returns where a running upgrade stands.
    pub(super) fn progress_of(&self, scene: &Scene<'_>, running: &Upgrade) -> Progress {
        let (revision, programs) = self.programs().clone();
        upgrade::progress(scene, running, &if revision == running.revision { programs } else { Programs::new() })
    }

    fn programs(&self) -> MutexGuard<'_, (u64, Programs)> {
        self.programs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn step(&self, delays: &mut Delays) -> Result<(), Status> {
        self.mdm.require_caught_up_leader()?;
        let state = self.mdm.read_local(State::clone);
        if !state.has_content_checks() {
            return Ok(());
        }
        let quorum = self.mdm.group().quorum();
        let scene = Scene::new(&state, &quorum, self.mdm.log_time());
        if let Some(body) = records::command(&scene, rand::random) {
            return self.mdm.propose_own(body).await.map(drop);
        }
        let tasks: Vec<_> = scene.tasks().collect();
        for due in [&mut delays.retries, &mut delays.mdms] {
            due.retain(|revision, _| tasks.iter().any(|task| task.chore.revision == *revision));
        }
        for task in &tasks {
            self.advance(task, scene.progress(task), delays).await?;
        }
        match state.nodes().running_upgrade().and_then(|running| self.progress_of(&scene, running).step) {
            Some(step) => self.take(step).await,
            None => Ok(()),
        }
    }

    /// Takes the next step of a chore if it is due, and keeps a refusal in the chore, where every view shows it.
    async fn advance(&self, task: &Task<'_>, progress: Progress, delays: &mut Delays) -> Result<(), Status> {
        let Some(step) = progress.step else { return Ok(()) };
        let now = Instant::now();
        let key = task.chore.revision;
        let is_mdm_early =
            matches!(step, Step::RemoveMdm(_)) && now < *delays.mdms.entry(key).or_insert(now + MDM_DELAY);
        // An earlier chore's step may have taken long, and this chore may have been cancelled meanwhile.
        let has_ended =
            self.mdm.read_local(|state| state.nodes().with_chores().all(|(_, chore)| chore.revision != key));
        if has_ended || is_mdm_early || delays.retries.get(&key).is_some_and(|due| now < *due) {
            return Ok(());
        }
        let obstacle = match self.take(step).await {
            Ok(()) => String::new(),
            Err(error) if is_transient(&error) => return Err(error),
            Err(refusal) => {
                delays.retries.insert(key, now + RETRY_DELAY);
                refusal.message().to_owned()
            }
        };
        if task.chore.kind() == ChoreKind::Removal && obstacle != task.chore.obstacle {
            self.mdm.propose_own(task.command(Change::Obstacle(obstacle))).await?;
        }
        Ok(())
    }

    async fn take(&self, step: Step) -> Result<(), Status> {
        match step {
            Step::Propose(body) => self.mdm.propose_own(*body).await.map(drop),
            Step::RemoveMdm(id) => {
                let request = pb::RemoveNodeRequest { id: id.get(), ..Default::default() };
                self.membership.remove_member(&self.mdm.own_call(), request).await.map(drop)
            }
        }
    }
}

fn is_transient(error: &Status) -> bool {
    use Reason::{NoQuorum, NotLeader, Overloaded, UnknownOutcome};
    matches!(grpc_error_status::reason(error), None | Some(NotLeader | NoQuorum | UnknownOutcome | Overloaded))
}
