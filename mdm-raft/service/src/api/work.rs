//! The `Work` service: rebuild jobs and snapshots from the replicated state. Only the leader knows rebuild rates, from
//! heartbeats.

use std::collections::BTreeMap;

use pflex_mdm_core::{
    command::{Body, proto},
    state::{
        Operation, State,
        model::{Job, JobKind, Volume},
    },
};
use pflex_proto::{
    ids::{LogTime, PoolId},
    pb::{
        ListRebuildsReply, ListRebuildsRequest, ListSnapshotsReply, ListSnapshotsRequest, RebuildRow,
        SetRebuildPolicyReply, SetRebuildPolicyRequest, SnapshotRow, work_server::Work,
    },
    rebuild_policy::RebuildMode,
    rpc::Reply,
};
use tonic::{Request, Response, Status};

use super::{Call, Mdm, convert, error};
use crate::liveness::Resync;

/// Serves `Work`.
#[derive(Clone)]
pub(crate) struct WorkService {
    mdm: Mdm,
}

impl WorkService {
    pub(in crate::api) fn new(mdm: &Mdm) -> Self {
        Self { mdm: mdm.clone() }
    }
}

#[tonic::async_trait]
impl Work for WorkService {
    async fn list_rebuilds(&self, request: Request<ListRebuildsRequest>) -> Reply<ListRebuildsReply> {
        let call = &Call::of(&request)?;
        let ListRebuildsRequest { stale, pool, unfinished } = request.into_inner();
        let now = self.mdm.log_time();
        let resyncs = self.mdm.liveness().resync();
        let (_, rows) = call
            .read(stale, |state| {
                let pool_filter = match pool.as_str() {
                    "" => None,
                    name => Some(state.pool_by_name(name).ok_or_else(|| error::not_found("pool", name))?.id),
                };
                // Sum the resync progress of each pool's devices.
                let mut progress: BTreeMap<PoolId, Resync> = BTreeMap::new();
                for (device, resync) in &resyncs {
                    let Some(pool) = state.device(*device).and_then(|device| device.pool) else { continue };
                    let sum = progress.entry(pool).or_default();
                    sum.left_bytes = sum.left_bytes.saturating_add(resync.left_bytes);
                    sum.bytes_per_second = sum.bytes_per_second.saturating_add(resync.bytes_per_second);
                }
                let wanted =
                    |job: &&Job| pool_filter.is_none_or(|pool| job.pool == pool) && !(unfinished && job.is_finished());
                let row = |job: &Job| rebuild_row(state, job, now, progress.get(&job.pool).copied());
                Ok::<_, Status>(state.rebuild().all_jobs().filter(wanted).map(row).collect())
            })
            .await?;
        Ok(Response::new(ListRebuildsReply { rebuilds: rows? }))
    }

    async fn set_rebuild_policy(&self, request: Request<SetRebuildPolicyRequest>) -> Reply<SetRebuildPolicyReply> {
        let call = &Call::of(&request)?;
        let SetRebuildPolicyRequest { request, pool, mode, bytes_per_second, concurrency, paused, spare_percent } =
            request.into_inner();
        let mode =
            mode.map(RebuildMode::try_from).transpose().map_err(|bad| Status::invalid_argument(bad.to_string()))?;
        if let Some(percent) = spare_percent {
            call.check_fit(Operation::SetSpare { pool: &pool, percent }).await?;
        }
        let set = proto::SetRebuildPolicy {
            pool: pool.clone(),
            mode: mode.map(RebuildMode::number),
            bytes_per_second,
            concurrency,
            paused,
            spare_percent,
        };
        call.propose_once(request, Body::SetRebuildPolicy(set)).await?;
        let pools = self.mdm.read_local(|state| {
            let pool = state.resolve(pflex_proto::pb::EntityKind::Pool, &pool);
            let changed = state.all_pools().filter(|row| pool.is_empty() || row.name == pool);
            changed.map(convert::pool).collect()
        });
        Ok(Response::new(SetRebuildPolicyReply { pools }))
    }

    async fn list_snapshots(&self, request: Request<ListSnapshotsRequest>) -> Reply<ListSnapshotsReply> {
        let call = &Call::of(&request)?;
        let ListSnapshotsRequest { stale, volume } = request.into_inner();

        let (_, rows) = call
            .view_copy(stale, |view| match volume.as_str() {
                "" => Ok(view.snapshots().map(snapshot_row).collect()),
                name => {
                    let state = view.state();
                    let volume = state
                        .volume_by_name(name)
                        .filter(|it| view.sees(&it.project))
                        .ok_or_else(|| error::not_found("volume", name))?;
                    Ok::<_, Status>(state.snapshots_of(volume).map(snapshot_row).collect())
                }
            })
            .await?;
        Ok(Response::new(ListSnapshotsReply { snapshots: rows? }))
    }
}

fn rebuild_row(state: &State, job: &Job, now: LogTime, progress: Option<Resync>) -> RebuildRow {
    let open = !job.is_finished();
    let progress = progress.filter(|_| open);
    // A drain or rebalance resyncs a few PGs at a time, and the bytes left cover only those.
    let by_bytes = progress
        .filter(|_| job.kind == JobKind::Rebuild)
        .filter(|progress| progress.bytes_per_second > 0 && progress.left_bytes > 0)
        .map(|progress| progress.left_bytes.saturating_mul(1_000) / progress.bytes_per_second);
    let finished = job.finished.unwrap_or_default();
    let paused = open && state.pool(job.pool).is_some_and(|pool| pool.rebuild.paused);
    RebuildRow {
        id: job.id.0,
        pool: state.pool(job.pool).map_or_else(|| format!("#{}", job.pool), |pool| pool.name.clone()),
        state: if paused { "paused".to_owned() } else { job.state.to_string() },
        groups_left: job.pgs_left.into(),
        groups_done: job.pgs_done,
        opened_at_ms: job.opened.wall_ms,
        opened_revision: job.opened.revision.get(),
        why: job.why.clone(),
        finished_at_ms: finished.wall_ms,
        finished_revision: finished.revision.get(),
        duration_ms: job.duration_ms(now),
        state_ms: now.get().saturating_sub(job.since.get()),
        waits_for: if open { state.rebuild().job_waits_for(job, now) } else { Vec::new() },
        kind: job.kind.to_string(),
        copies_left: match job.kind {
            JobKind::Rebuild => {
                state.rebuild().missing_in(job.pool).filter(|_| open).map_or(0, |missing| missing.total())
            }
            // A drain or rebalance moves one replica per PG, so the replicas left equal the PGs left.
            JobKind::Drain | JobKind::Rebalance => job.pgs_left.into(),
        },
        bytes_left: progress.map(|progress| progress.left_bytes),
        bytes_per_second: progress.map(|progress| progress.bytes_per_second),
        eta_ms: state.rebuild().job_eta_ms(job, now, by_bytes),
    }
}

fn snapshot_row(snapshot: &Volume) -> SnapshotRow {
    let (volume, name) = snapshot.name.rsplit_once('@').unwrap_or(("", &snapshot.name));
    SnapshotRow {
        id: snapshot.id.get(),
        volume: volume.to_owned(),
        name: name.to_owned(),
        size_bytes: snapshot.size.get(),
        state: if snapshot.frozen { "ready" } else { "writable" }.to_owned(),
        created_at_ms: snapshot.created_wall_ms,
    }
}

#[cfg(test)]
mod tests {
    use pflex_mdm_core::state::model::{JobId, JobState, Moment};
    use pflex_proto::ids::Revision;

    use super::*;

    #[test]
    fn eta_is_estimated_from_bytes_or_else_from_pgs() {
        let moment = |at: u64| Moment { revision: Revision(at), at: LogTime(at), wall_ms: at };
        let job = Job {
            pool: PoolId(1),
            id: JobId(1),
            kind: JobKind::Rebuild,
            planned: 0,
            state: JobState::Running,
            pgs_left: 30,
            pgs_done: 15,
            opened: moment(1_000),
            finished: None,
            since: LogTime(5_000),
            done_before: 5,
            why: "sds sds3: silent".into(),
        };
        let state = State::default();
        let now = LogTime(7_000);
        let row = |progress| rebuild_row(&state, &job, now, progress);
        assert_eq!(row(None).eta_ms, Some(6_000), "ten PGs took two seconds, and thirty are left");
        assert_eq!((row(None).bytes_left, row(None).duration_ms), (None, 6_000));
        let progress = Resync { left_bytes: 4_000, bytes_per_second: 500 };
        assert_eq!((row(Some(progress)).eta_ms, row(Some(progress)).bytes_left), (Some(8_000), Some(4_000)));
        let listing = Resync { left_bytes: 0, bytes_per_second: 500 };
        assert_eq!(row(Some(listing)).eta_ms, Some(6_000), "the remaining bytes are not known yet");
        let drain = Job { kind: JobKind::Drain, ..job.clone() };
        assert_eq!(rebuild_row(&state, &drain, now, Some(progress)).eta_ms, Some(6_000));
        let waits = Job { state: JobState::Waiting, ..job.clone() };
        assert_eq!(rebuild_row(&state, &waits, now, None).eta_ms, None);
        let done = Job { state: JobState::Done, pgs_left: 0, finished: Some(moment(6_500)), ..job };
        let row = rebuild_row(&state, &done, now, Some(progress));
        assert_eq!((row.eta_ms, row.bytes_left, row.duration_ms, row.finished_at_ms), (None, None, 5_500, 6_500));
    }
}
