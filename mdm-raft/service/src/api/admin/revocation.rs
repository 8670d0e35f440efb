//! Waits until no SDS accepts a volume's revoked IO tokens (safety rule S20).
//!
//! An SDS confirms through the map revision in its heartbeats: it reports a revision once it has applied it and IO
//! admitted earlier has drained. The wait for a silent SDS is bounded, because the tokens expire anyway,
//! and their grace ends (safety rule S41).

use std::{
    collections::{BTreeMap, VecDeque},
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use futures::future::join_all;
use pflex_common::display::format_ms;
use pflex_mdm_core::{
    command::{Body, proto},
    state::{
        State,
        limits::{MAX_BATCH, REVOKED_WITHIN_MS},
        model::Access,
    },
};
use pflex_proto::{
    grpc_error_status,
    ids::{LogTime, ProcessId, Revision, SdcId, SdsId, VolumeId},
    pb::{EntityKind, RequestId},
};
use tonic::Status;

use crate::api::{Call, Mdm, auth::grace::Grace};

/// How long to wait for servers to confirm that IO tokens are revoked. Just over one heartbeat interval, and below the
/// caller's timeout per attempt, whose retry would only repeat the wait.
const REVOCATION_TIMEOUT: Duration = Duration::from_millis(1_200);

/// How often the leader looks for revocations that have ended with no request waiting for them.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);
/// The caller's pause before it sends a mapping again.
const RETRY_MS: u64 = 200;

/// Waits for revocations to be in force, and ends them.
#[derive(Clone)]
pub(crate) struct Revocations {
    mdm: Mdm,
    grace: Grace,
}

/// Finds the revisions whose IO tokens have expired. It uses the monotonic clock, because log time may jump.
#[derive(Default)]
struct Expiry {
    /// One entry for each [`SWEEP_INTERVAL`] of the last [`REVOKED_WITHIN_MS`].
    seen: VecDeque<(Revision, Instant)>,
    expired: Revision,
}

impl Expiry {
    /// Notes that `applied` was committed before `now`, and returns the newest expired revision.
    fn advance(&mut self, applied: Revision, now: Instant) -> Revision {
        self.seen.push_back((applied, now));
        while let Some((old, _)) =
            self.seen.pop_front_if(|(_, at)| now - *at >= Duration::from_millis(REVOKED_WITHIN_MS))
        {
            self.expired = old;
        }
        self.expired
    }
}

impl Revocations {
    pub(in crate::api) fn new(mdm: &Mdm, grace: &Grace) -> Self {
        Self { mdm: mdm.clone(), grace: grace.clone() }
    }

    /// Ends pending revocations while this MDM is the leader.
    pub(in crate::api) async fn run(self) {
        let call = &self.mdm.own_call();
        let expired = AtomicU64::new(0);
        // Followers keep the time too, so that a new leader need not start again.
        let keep_time = async {
            let mut expiry = Expiry::default();
            loop {
                expired.store(
                    expiry.advance(self.mdm.read_local(State::revision), Instant::now()).get(),
                    Ordering::Relaxed,
                );
                tokio::time::sleep(SWEEP_INTERVAL).await;
            }
        };
        let sweep = || async {
            loop {
                tokio::time::sleep(SWEEP_INTERVAL).await;
                let mut pools: BTreeMap<_, Vec<_>> = BTreeMap::new();
                let (revision, ()) = self.mdm.group().read_stale(|state| {
                    for volume in state.volumes_with_revocations() {
                        pools.entry(volume.pool).or_default().push(volume.id);
                    }
                });
                let batches = pools.values().flat_map(|volumes| volumes.chunks(MAX_BATCH));
                let waits: Vec<_> = batches.map(|volumes| self.await_fence(call, revision, volumes)).collect();
                join_all(waits).await;
                for volumes in pools.into_values().flatten().collect::<Vec<_>>().chunks(MAX_BATCH) {
                    let ended =
                        self.mdm.read_local(|state| self.past_grace(state, expired.load(Ordering::Relaxed), volumes));
                    self.end_revocations(call, ended, volumes).await;
                }
            }
        };
        tokio::select! {
            () = self.mdm.while_leader(sweep, || ()) => {}
            () = keep_time => {}
        }
    }

    /// Returns the newest revocation of these volumes, up to the revision `expired`, whose tokens have no grace left.
    fn past_grace(&self, state: &State, expired: u64, volumes: &[VolumeId]) -> u64 {
        let pending = volumes.iter().flat_map(|volume| state.volumes().revocations_of(*volume));
        let times: BTreeMap<_, _> = pending.map(|it| (it.revision, it.until_log_ms)).collect();
        // The grace is asked first, so that `status` names a longer wait from its beginning.
        let has_ended = |(revision, until): &(u64, u64)| {
            self.grace.delay(state, issued_by(*until)).is_none() && *revision <= expired
        };
        times.into_iter().take_while(has_ended).last().map_or(0, |(revision, _)| revision)
    }

    /// Holds back a mapping while another client's revoked writes may still arrive. Nothing has been proposed when this
    /// fails, so the caller can retry the same request.
    pub(in crate::api) async fn await_former_writer(
        &self,
        call: &Call,
        request: Option<RequestId>,
        body: &Body,
    ) -> Result<(), Status> {
        let (Body::MapVolume(proto::MapVolume { volume: name, sdc, access, .. })
        | Body::MapVolumeIf(proto::MapVolumeIf { volume: name, sdc, access, .. })) = body
        else {
            return Ok(());
        };
        let access = if *access == proto::Access::ReadOnly as i32 { Access::ReadOnly } else { Access::ReadWrite };
        let pending = |state: &State| {
            let is_retry = request
                .is_some_and(|it| state.sessions().stored_outcome(it.client_id.into(), it.sequence.into()).is_some());
            let volume = VolumeId(state.entity(EntityKind::Volume, name).filter(|_| !is_retry)?.id);
            let sdc = SdcId(state.entity(EntityKind::Sdc, sdc)?.id.try_into().ok()?);
            Some((volume, state.volumes().former_writer(volume, sdc, access)?.until_log_ms))
        };
        let (revision, Some((volume, _))) = call.inspect(false, pending).await? else { return Ok(()) };
        let servers = self.await_fence(call, revision, &[volume]).await;
        let Some((_, until_log_ms)) = self.mdm.read_local(pending) else { return Ok(()) };
        let delay = self.mdm.read_local(|state| self.grace.delay(state, issued_by(until_log_ms)));
        let then = delay.map(|it| it.why).filter(|why| !why.is_empty()).unwrap_or_else(|| {
            format!("try again in {}", format_ms(until_log_ms.saturating_sub(self.mdm.log_time().get()).max(1_000)))
        });
        let who = if servers.is_empty() { "a server".to_owned() } else { servers.join(", ") };
        let what = format!("volume {name}: {who} may still accept the writes of its former client; {then}");
        Err(grpc_error_status::overloaded(what, RETRY_MS))
    }

    /// Waits briefly until the revocations up to `revision` of these volumes of one pool are in force, and ends those
    /// that are. Returns the servers that must still confirm.
    pub(in crate::api) async fn await_fence(
        &self,
        call: &Call,
        revision: Revision,
        volumes: &[VolumeId],
    ) -> Vec<String> {
        let (now, replaced) = self.mdm.group().read_stale(|state| {
            state
                .volumes()
                .replaced_servers()
                .into_iter()
                .filter_map(|id| Some(state.sds(id)?.name.clone()))
                .collect::<Vec<_>>()
        });
        // The other servers must have the map in which these have left. A PG needs no activation after a replica move,
        // so nothing else shows that its members have received that map.
        let revision = if replaced.is_empty() { revision.min(now) } else { now };
        let mut waiting = self.await_revocation(revision, volumes.first().copied().unwrap_or_default()).await;
        waiting.retain(|server| !replaced.contains(server));
        if waiting.is_empty() {
            self.end_revocations(call, revision.get(), volumes).await;
        }
        waiting
    }

    async fn end_revocations(&self, call: &Call, confirmed_revision: u64, volumes: &[VolumeId]) {
        let volume_ids: Vec<_> = self.mdm.read_local(|state| {
            let has_ended = |id: &&VolumeId| {
                state.volumes().revocations_of(**id).iter().any(|it| it.revision <= confirmed_revision)
            };
            volumes.iter().filter(has_ended).map(|id| id.get()).collect()
        });
        if !volume_ids.is_empty() {
            // After a failure, the next sweep ends them.
            drop(
                call.propose(None, Body::EndRevocations(proto::EndRevocations { volume_ids, confirmed_revision }))
                    .await,
            );
        }
    }

    /// Waits up to `REVOCATION_TIMEOUT` for every SDS that may serve the volume to apply `revision`. Returns the names
    /// of those that have not.
    pub(in crate::api) async fn await_revocation(&self, revision: Revision, volume: VolumeId) -> Vec<String> {
        // Wait for the last revision that changed the cluster map: servers receive no others, and a repeated command
        // changes nothing.
        let revision = revision.min(self.mdm.group().map_revision());
        let mut heartbeats = self.mdm.liveness().subscribe_heartbeats();
        let deadline = tokio::time::Instant::now() + REVOCATION_TIMEOUT;
        loop {
            heartbeats.mark_unchanged();
            let unconfirmed: Vec<(String, bool)> = self
                .servers_for_volume(volume)
                .into_iter()
                .filter(|(sds, process, ..)| self.mdm.liveness().applied(*sds, *process).is_none_or(|at| at < revision))
                .map(|(_, _, name, alive)| (name, alive))
                .collect();
            // A down server that has not confirmed the IO token revocation is reported, but not waited for.
            let worth_waiting = unconfirmed.iter().any(|(_, alive)| *alive);
            let next_heartbeat = tokio::time::timeout_at(deadline, heartbeats.changed());
            if !worth_waiting || !matches!(next_heartbeat.await, Ok(Ok(()))) {
                return unconfirmed.into_iter().map(|(name, _)| name).collect();
            }
        }
    }

    /// Returns the registered SDSs of the volume's domain, or of all domains if the volume is deleted. Skips an SDS
    /// without devices: it serves no IO and has no data thread that could confirm.
    fn servers_for_volume(&self, volume: VolumeId) -> Vec<(SdsId, ProcessId, String, bool)> {
        self.mdm.read_local(|state| {
            let pool = state.volume(volume).and_then(|volume| state.pool(volume.pool));
            let domain = pool.map(|pool| pool.domain);
            state
                .all_sds()
                .filter(|sds| domain.is_none_or(|domain| sds.domain == domain))
                .filter(|sds| state.devices_of(sds.id).next().is_some())
                .filter_map(|sds| Some((sds.id, sds.registration.as_ref()?.process, sds.name.clone(), sds.alive)))
                .collect()
        })
    }
}

/// Returns the log time of a revocation whose tokens expire by `until_log_ms`.
pub(in crate::api) const fn issued_by(until_log_ms: u64) -> LogTime {
    LogTime(until_log_ms.saturating_sub(REVOKED_WITHIN_MS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revision_expires_after_the_tokens_of_its_time() {
        let mut expiry = Expiry::default();
        let start = Instant::now();
        let mut at = |ms, applied| expiry.advance(Revision(applied), start + Duration::from_millis(ms)).get();
        assert_eq!([at(0, 5), at(REVOKED_WITHIN_MS - 1, 8), at(REVOKED_WITHIN_MS, 9)], [0, 0, 5]);
        assert_eq!(at(2 * REVOKED_WITHIN_MS - 1, 12), 8);
    }
}
