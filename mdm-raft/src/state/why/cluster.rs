//! Explains the state of the whole cluster.

use pflex_proto::ids::Revision;

use super::{Cause, Explanation, MAX_LISTED_PGS, cause, cause_at};
use crate::state::{State, capacity::fullness_warnings::capacity_causes};

impl State {
    pub(super) fn why_cluster(&self) -> Explanation {
        let mut causes: Vec<Cause> = self.recovery_causes();
        causes.extend(self.frozen_causes());
        let lost = self.sds.values().filter(|sds| !sds.alive && sds.registration.is_some()).map(|s| self.sds_cause(s));
        causes.extend(lost);
        causes.extend(self.pools.values().flat_map(capacity_causes));
        causes.extend(self.pools.values().filter(|pool| self.pool_state(pool) != "ok").map(|p| self.pool_cause(p)));
        let state = match self.pools.values().map(|pool| self.pool_state(pool)).max_by_key(|state| severity(state)) {
            _ if self.is_recovering() => "recovering",
            Some("ok") | None if causes.is_empty() => "ok",
            Some("ok") | None => "degraded",
            Some(state) => state,
        };
        if causes.is_empty() {
            causes.push(cause("all registered servers are active and all replicas are in sync"));
        }
        Explanation { object: "cluster".to_owned(), state: state.to_owned(), causes }
    }

    /// Explains what a cluster that was restored from a backup waits for (safety rule S19).
    fn recovery_causes(&self) -> Vec<Cause> {
        let restored = self.last_event("cluster", &["cluster.restore"]).map_or(Revision(0), |event| event.revision);
        let mut causes = Vec::new();
        if self.is_recovering() {
            let what = "it was restored from a backup, which may be outdated, so no IO is served yet; start all \
                        servers, wait until they have reported, then run `pflex cluster end-recovery`";
            causes.push(cause_at(what, restored));
        }
        causes.extend(self.pools_waiting_for_servers().into_iter().map(|(_, what)| cause_at(what, restored)));
        causes.extend(self.awaited_sds().into_iter().filter(|sds| !self.has_returned(*sds)).map(|sds| {
            cause_at(format!("{} not reported since the restore", self.describe_awaited_sds(sds)), restored)
        }));
        let unknown: Vec<String> = self.unknown_pgs().map(|row| row.pg.to_string()).take(MAX_LISTED_PGS).collect();
        if !unknown.is_empty() {
            let what = format!("PGs {} are on devices but not in the backup; their data is kept", unknown.join(", "));
            causes.push(cause(what));
        }
        causes
    }

    /// Explains the forced promotions in progress (safety rule S12).
    fn frozen_causes(&self) -> Vec<Cause> {
        let frozen =
            self.pools.values().flat_map(|pool| pool.frozen.iter().map(move |(index, freeze)| (pool, index, freeze)));
        frozen
            .map(|(pool, index, freeze)| {
                let what = format!(
                    "pg {}.{index} is frozen for a forced promotion of its replica on device {}; pool {} issues no IO \
                     tokens meanwhile",
                    pool.id, freeze.device, pool.name
                );
                cause_at(what, freeze.at)
            })
            .collect()
    }
}

fn severity(state: &str) -> u8 {
    match state {
        "unavailable" => 3,
        "unplaced" | "full" => 2,
        "degraded" | "nearly full" => 1,
        _ => 0,
    }
}
