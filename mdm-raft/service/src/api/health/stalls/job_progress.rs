//! The background jobs that should advance now, each with the counters that show whether it does.

use std::collections::BTreeMap;

use pflex_mdm_core::{
    health::{Noun, Object},
    state::{
        State,
        model::{BarrierId, JobId, JobKind, JobState},
    },
};
use pflex_proto::ids::{DeviceId, PoolId, VtreeId};

use crate::{api::health::findings::Health, liveness::timers::Counters};

/// Identifies a background job from one stall detection sample to the next.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum JobKey {
    /// A background job that copies a pool's replicas: a rebuild, drain or rebalance.
    Replicas(PoolId, JobId),
    Scrub(PoolId),
    VolumeMove(VtreeId),
    /// An operation that runs through a snapshot barrier: a snapshot, clone, restore or shrink.
    Barrier(BarrierId),
}

/// A background job's progress at one moment, for stall detection.
#[derive(Clone, Debug)]
pub(super) struct JobSample {
    pub(super) counters: Counters,
    /// The bytes that each primary has left to resync.
    pub(super) left_bytes: Vec<(DeviceId, u64)>,
    /// The pool or volume that a background job works on.
    pub(super) object: Object,
    pub(super) name: String,
    /// What the job waits for, or where the operator should look; shown in the stall warning.
    pub(super) hint: String,
}

impl Health {
    pub(super) fn sample_jobs(&self, state: &State) -> BTreeMap<JobKey, JobSample> {
        let mut jobs = BTreeMap::new();
        // No background job runs during the recovery after a metadata restore, which the status already reports.
        if !state.is_recovering() {
            self.replica_jobs(state, &mut jobs);
            self.scrubs(state, &mut jobs);
            self.volume_jobs(state, &mut jobs);
        }
        jobs
    }

    fn replica_jobs(&self, state: &State, jobs: &mut BTreeMap<JobKey, JobSample>) {
        let resync = self.mdm.liveness().resync();
        for job in state.rebuild().all_jobs().filter(|job| !job.is_finished()) {
            let Some(pool) = state.pool(job.pool).filter(|pool| !pool.rebuild.paused) else { continue };
            // A rebuild that waits for a down server is no stall; the server itself is reported.
            if (job.kind, job.state) == (JobKind::Rebuild, JobState::Waiting) {
                continue;
            }
            let in_pool = resync.iter().filter(|(id, _)| state.device(**id).is_some_and(|it| it.pool == Some(pool.id)));
            // Measure progress by bytes left rather than bytes sent: a resync that keeps failing and restarting never
            // stops sending.
            let left_bytes = in_pool.map(|(id, resync)| (*id, resync.left_bytes)).collect();
            let sample = JobSample {
                counters: [job.pgs_done, job.pgs_left.into(), 0],
                left_bytes,
                object: Noun::Pool.named(&pool.name),
                name: job.kind.to_string(),
                hint: format!(
                    "{} placement groups are left; see `pflex rebuild list`, and their primaries' logs",
                    job.pgs_left
                ),
            };
            jobs.insert(JobKey::Replicas(job.pool, job.id), sample);
        }
    }

    fn scrubs(&self, state: &State, jobs: &mut BTreeMap<JobKey, JobSample>) {
        let reported = self.mdm.liveness().faults();
        for pool in state.all_pools() {
            let Some(scrub) = pool.scrub.filter(|scrub| scrub.is_running()) else { continue };
            // A scrub pauses while the pool has a rebuild, drain or rebalance, so that is no stall.
            if state.rebuild().jobs_of(pool.id).any(|job| !job.is_finished()) {
                continue;
            }
            let mut devices =
                state.all_devices().filter(|device| device.pool == Some(pool.id) && device.alive).peekable();
            // A pool without a device in service is reported as unavailable, not as a stalled scrub.
            if devices.peek().is_none() {
                continue;
            }
            let mut chunks = 0_u64;
            let mut unfinished = Vec::new();
            for device in devices {
                let progress = reported
                    .get(&device.id)
                    .map(|(_, progress)| progress)
                    .filter(|progress| progress.pass == scrub.pass);
                chunks = chunks.saturating_add(progress.map_or(0, |progress| progress.found.chunks));
                if !progress.is_some_and(|progress| progress.done) {
                    unfinished.push(device.id);
                }
            }
            let hint = match unfinished.first() {
                Some(first) => {
                    format!("{} devices have not finished; see `pflex why device {first}`", unfinished.len())
                }
                None => "it waits for every server to confirm the cluster map".to_owned(),
            };
            let counters = [scrub.pass, chunks, unfinished.len() as u64];
            let object = Noun::Pool.named(&pool.name);
            jobs.insert(
                JobKey::Scrub(pool.id),
                JobSample { counters, left_bytes: Vec::new(), object, name: "scrub".to_owned(), hint },
            );
        }
    }

    fn volume_jobs(&self, state: &State, jobs: &mut BTreeMap<JobKey, JobSample>) {
        for (_, moving) in state.volumes().all_moves() {
            let Some(volume) = moving.volumes.first().and_then(|id| state.volume(*id)) else { continue };
            let reports = self.barriers.move_progress(state, moving.to_tree);
            let copied_bytes = reports.iter().map(|report| report.copied_bytes).fold(0, u64::saturating_add);
            let done_pgs: usize = reports.iter().map(|report| report.done_pgs.len()).sum();
            let trouble = reports.into_iter().map(|report| report.trouble).max().filter(|trouble| !trouble.is_empty());
            let sample = JobSample {
                counters: [moving.round.into(), copied_bytes, done_pgs as u64],
                left_bytes: Vec::new(),
                object: Noun::Volume.named(&volume.name),
                name: "move".to_owned(),
                hint: trouble.unwrap_or_else(|| "check the servers of both pools".to_owned()),
            };
            jobs.insert(JobKey::VolumeMove(moving.to_tree), sample);
        }
        for barrier in state.snapshots().all_barriers() {
            let Some(volume) = barrier.volumes.first().and_then(|first| state.volume(first.volume)) else { continue };
            let sample = JobSample {
                // The progress counters of a snapshot barrier never change, because a retry is not progress.
                counters: Counters::default(),
                left_bytes: Vec::new(),
                object: Noun::Volume.named(&volume.name),
                name: "snapshot barrier".to_owned(),
                hint: barrier.void.clone().unwrap_or_else(|| "check the servers of its pool".to_owned()),
            };
            jobs.insert(JobKey::Barrier(barrier.id), sample);
        }
    }
}
