//! The service `TransferWorkers`, by which the workers of backups and replication report and get their assignments.

mod barrier_turns;
mod registry;

use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
    time::Duration,
};

use pflex_common::{certificate::ProcessRole, clock::wall_ms};
use pflex_mdm_core::state::State;
use pflex_proto::{
    ids::SdcId,
    pb::{self, transfer_workers_server::TransferWorkers},
};
use prost::Message as _;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::{Call, Mdm, volume_backup::BackupService};

pub(crate) use self::registry::Workers;

/// How long a poll is held. It is also the interval of a worker's progress reports.
const HOLD: Duration = Duration::from_secs(1);
/// The same for a client that no target or peer names, which most clients are.
const IDLE_HOLD: Duration = Duration::from_secs(15);
/// The least time between two computations of a worker's assignments, so that a busy Raft log does not multiply them.
const MIN_RECHECK: Duration = Duration::from_millis(20);

/// Serves `TransferWorkers`.
#[derive(Clone)]
pub(crate) struct WorkersService {
    mdm: Mdm,
    workers: Arc<Workers>,
    backups: BackupService,
}

#[tonic::async_trait]
impl TransferWorkers for WorkersService {
    async fn poll(&self, request: Request<pb::WorkerPoll>) -> Result<Response<pb::WorkerAssignments>, Status> {
        let call = &Call::of(&request)?;
        let poll = request.into_inner();
        let sdc = SdcId(poll.sdc_id);
        let known = poll.digest;
        call.check_caller_identity(ProcessRole::Sdc, poll.sdc_id)?;
        let term = self.mdm.await_leader().await?;
        self.mdm.require_caught_up_leader()?;
        // An unapproved client gets no IO tokens, so it gets no secrets either.
        let is_approved = |state: &State| state.sdc(sdc).is_some_and(|client| client.approved);
        let is_worker =
            |state: &State| state.backups().is_backup_worker(sdc) || state.replications().is_peer_worker(sdc);
        let is_named = self.mdm.read_local(is_worker);
        let hold = if is_named { HOLD } else { IDLE_HOLD };
        let deadline = Instant::now() + hold;
        let _polling = self.mdm.read_local(is_approved).then(|| self.workers.record_poll(term, poll, hold));
        let mut woken = self.workers.subscribe();
        let mut leader = self.mdm.group().leader();
        loop {
            let mut applied = self.mdm.group().subscribe();
            let assignments = self.mdm.read_local(|state| match is_approved(state) {
                true => self.assignments(state, sdc),
                false => with_digest(pb::WorkerAssignments::default()),
            });
            if assignments.digest != known || Instant::now() >= deadline || self.mdm.read_local(is_worker) != is_named {
                return Ok(Response::new(assignments));
            }
            tokio::select! {
                () = tokio::time::sleep_until(deadline) => {}
                _ = woken.changed() => {}
                _ = applied.recv(), if is_named => tokio::time::sleep(MIN_RECHECK).await,
                _ = leader.wait_for(|view| !view.is_leader) => return Err(self.mdm.not_leader()),
                () = self.mdm.shutdown().cancelled() => return Err(self.mdm.not_leader()),
            }
        }
    }
}

impl WorkersService {
    pub(in crate::api) fn new(mdm: &Mdm, workers: &Arc<Workers>, backups: &BackupService) -> Self {
        Self { mdm: mdm.clone(), workers: Arc::clone(workers), backups: backups.clone() }
    }

    fn assignments(&self, state: &State, sdc: SdcId) -> pb::WorkerAssignments {
        let (jobs, queries) = self.backups.backup_assignments(state, sdc);
        let (peers, replications) = super::replication::assignments(state, sdc, wall_ms());
        let has_work = !jobs.is_empty() || !peers.is_empty();
        with_digest(pb::WorkerAssignments {
            digest: 0,
            standby_keys: if self.workers.has_keys(sdc) {
                self.workers.declined_keys().to_try(state)
            } else {
                Vec::new()
            },
            jobs,
            queries,
            peers,
            replications,
            applications_busy: has_work && self.workers.has_busy_client_other_than(sdc),
            cluster_id: self.mdm.cluster().as_bytes().to_vec(),
        })
    }
}

/// Sets the digest, which leaves out the ages of recovery points because they change all the time.
fn with_digest(assignments: pb::WorkerAssignments) -> pb::WorkerAssignments {
    let mut ageless = assignments.clone();
    ageless.replications.iter_mut().flat_map(|side| &mut side.points).for_each(|point| point.age_ms = 0);
    let mut hasher = DefaultHasher::new();
    ageless.encode_to_vec().hash(&mut hasher);
    pb::WorkerAssignments { digest: hasher.finish().max(1), ..assignments }
}
