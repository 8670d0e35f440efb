//! Finds the placement groups (PGs) whose writes wait for in-sync replicas (safety rule S29). The primaries enforce the
//! minimum; the MDM only reports it and guards planned changes.

use pflex_base::display::safety_warnings::writes_wait;

use super::{
    PgState, feature,
    model::{Pg, Pool, Sds},
};
use crate::command::{MIN_IN_SYNC_VERSION, releases::command_version_of};

impl feature::Pgs {
    /// Returns whether a PG serves reads, but has too few in-sync replicas for writes.
    pub fn is_below_min_in_sync(&self, pg: &Pg) -> bool {
        self.pool(pg.id.pool).is_some_and(|pool| pg.config.in_sync.len() < pool.min_in_sync as usize)
            && self.pg_state(pg) != PgState::Unavailable
    }

    /// Says why writes wait in a pool and how to override that; `None` if none wait.
    pub fn describe_waiting_writes(&self, pool: &Pool) -> Option<String> {
        let below = || self.pgs_of(pool.id).filter(|pg| self.is_below_min_in_sync(pg));
        let fewest = below().map(|pg| pg.config.in_sync.len()).min()?;
        Some(writes_wait(&pool.name, below().count() as u32, pool.min_in_sync, fewest as u32))
    }

    /// Names a server that joined the pool with an older release, or was downgraded, after the minimum was set.
    pub fn describe_unenforced_minimum(&self, pool: &Pool) -> Option<String> {
        if pool.min_in_sync == 1 {
            return None;
        }
        let is_in_pool = |sds: &&Sds| self.devices_of(sds.id).any(|device| device.pool == Some(pool.id));
        let sds = self.servers_ignoring_minimum().find(is_in_pool)?;
        Some(format!(
            "server {} runs a release that ignores the minimum of {} in-sync replicas; upgrade it",
            sds.name, pool.min_in_sync
        ))
    }

    /// A server that is down counts as the release that it last ran.
    pub(super) fn servers_ignoring_minimum(&self) -> impl Iterator<Item = &Sds> {
        self.all_sds().filter(|sds| {
            let version = sds.registration.as_ref().and_then(|it| command_version_of(&it.version));
            version.is_some_and(|version| version < MIN_IN_SYNC_VERSION)
        })
    }
}
