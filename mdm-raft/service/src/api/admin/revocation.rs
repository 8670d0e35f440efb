//! Waits until no SDS accepts a volume's revoked IO tokens (safety rule S20).
//!
//! An SDS confirms through the map revision in its heartbeats: it reports a revision once it has applied it and IO
//! admitted earlier has drained. The wait for a silent SDS is bounded, because the tokens expire anyway.

use std::time::Duration;

use pflex_proto::ids::{ProcessId, Revision, SdsId, VolumeId};

use crate::api::Api;

/// How long to wait for servers to confirm that IO tokens are revoked. Just over one heartbeat interval, and below the
/// caller's timeout per attempt, whose retry would only repeat the wait.
const REVOCATION_TIMEOUT: Duration = Duration::from_millis(1_200);

impl Api {
    /// Waits up to `REVOCATION_TIMEOUT` for every SDS that may serve the volume to apply `revision`. Returns the names
    /// of those that have not.
    pub(in crate::api) async fn await_revocation(&self, revision: Revision, volume: VolumeId) -> Vec<String> {
        // Wait for the last revision that changed the cluster map: servers receive no others, and a repeated command
        // changes nothing.
        let revision = revision.min(self.group().map_revision());
        let mut heartbeats = self.liveness().subscribe_heartbeats();
        let deadline = tokio::time::Instant::now() + REVOCATION_TIMEOUT;
        loop {
            heartbeats.mark_unchanged();
            let unconfirmed: Vec<(String, bool)> = self
                .servers_for_volume(volume)
                .into_iter()
                .filter(|(sds, process, ..)| self.liveness().applied(*sds, *process).is_none_or(|at| at < revision))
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
        self.read_local(|state| {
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
