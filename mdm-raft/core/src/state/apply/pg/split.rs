//! Placement group (PG) split (safety rule S25): in a pool with n PGs, PG i becomes PGs i and i + n.
//!
//! A chunk's PG is its hash modulo the PG count, so each chunk of PG i belongs to one of the two children, whenever it
//! was written. Both children inherit the parent's replicas, in-sync set, primary, fallbacks (S11), volatility id (S14)
//! and replica move in progress. So every complete replica of the parent is complete for both children, and no chunk
//! changes device. An activated PG needs no new activation, because the in-sync set is unchanged. Both children get the
//! parent's epoch plus one, so any request, proposal or lease for the parent is rejected as stale. The map revision
//! that carries the new epoch also carries the new PG count.
//!
//! One command splits all PGs of the pool, because clients route by the pool's PG count alone. A split cannot be
//! undone: two PGs that have served separately have write orders that no common epoch could continue.
//!
//! A process without split support would keep looking for chunks in the parent PGs. So a pool is not split while such a
//! process uses it, and such a process cannot register for a pool that has been split.

use std::collections::BTreeSet;

use pflex_proto::ids::{PgId, PgIndex, PoolId, SdcId};

use crate::{
    command::{AUTOMATIC_PGS_VERSION, ErrorCode, proto},
    state::{
        apply::{CommandRejection, Effect, audit::AuditEvent, done, erasure, validate},
        feature,
        limits::{MAX_PGS_PER_POOL, OLD_MAX_PGS_PER_POOL},
        model::{Pg, Pool, Registration},
    },
};

/// Maximum number of names listed in an error message.
const MAX_LISTED: usize = 8;

impl feature::Pgs {
    /// Splits the PGs of a pool, and records who decides on their count. Requesting the current count splits nothing,
    /// so the command is idempotent.
    pub(in crate::state::apply) fn split_pgs(&mut self, split: &proto::DoubleGroups) -> Effect {
        let pool = self.named_pool(&split.pool)?;
        let id = pool.id;
        let count = pool.pg_count;
        let object = format!("pool {}", pool.name);
        if split.automatic && split.pg_count != 0 && !pool.automatic_pgs {
            let what = "its count of placement groups has been fixed";
            return Err(CommandRejection::new(ErrorCode::Stale, object, what));
        }
        if split.pg_count == count || (split.automatic && split.pg_count == 0) {
            self.set_automatic_pgs(id, split.automatic);
            return done(id.get());
        }
        if pool.erasure.is_some() {
            erasure::pool::check_pg_count(&object, split.pg_count)?;
        }
        check_new_pg_count(&object, count, split.pg_count, self.max_pg_count())?;
        self.topology().check_not_recovering(&object)?;
        if let Some((index, freeze)) = pool.frozen.first_key_value() {
            let what = format!(
                "placement group {id}.{index} is frozen for a forced promotion of its replica on device {}; \
                     finish the promotion, or cancel it with `pflex pg unfreeze`",
                freeze.device
            );
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
        }
        self.check_split_support(id)?;
        self.split_pool_once(id);
        self.set_automatic_pgs(id, split.automatic);
        done(id.get())
    }

    fn set_automatic_pgs(&mut self, id: PoolId, automatic: bool) {
        if self.pools.get(id).is_some_and(|pool| pool.automatic_pgs != automatic) {
            self.update::<Pool>(id, |pool| pool.automatic_pgs = automatic);
        }
    }

    /// Returns the maximum PG count. A log entry that an older release rejected must be rejected again on replay.
    pub(in crate::state::apply) fn max_pg_count(&self) -> u32 {
        match self.position().command_version_used >= AUTOMATIC_PGS_VERSION {
            true => MAX_PGS_PER_POOL,
            false => OLD_MAX_PGS_PER_POOL,
        }
    }

    /// Returns why the pool's servers or clients prevent a split, if they do.
    pub(crate) fn missing_split_support(&self, id: PoolId) -> Option<String> {
        self.check_split_support(id).err().map(|rejection| rejection.what)
    }

    pub(in crate::state::apply) fn split_pgs_event(&self, split: &proto::DoubleGroups) -> AuditEvent {
        let (kind, what) = match (self.audit().describe_pg_splits(), split.automatic) {
            (Some(what), true) => ("pool.double", format!("{what} automatically, to suit its devices")),
            (Some(what), false) => ("pool.double", what),
            (None, true) => ("pool.pg-mode", "its count of placement groups is automatic".to_owned()),
            (None, false) => ("pool.pg-mode", format!("its count of placement groups is fixed at {}", split.pg_count)),
        };
        AuditEvent::new(kind, format!("pool {}", split.pool), what)
    }

    /// Doubles the PG count of a pool.
    pub(in crate::state) fn split_pool_once(&mut self, id: PoolId) {
        let Some(count) = self.pools.get(id).map(|pool| pool.pg_count) else { return };
        self.update::<Pool>(id, |pool| pool.pg_count = count * 2);
        let parents: Vec<Pg> = self.pgs_of(id).cloned().collect();
        for mut child in parents {
            let parent = child.id;
            let other = PgId { pool: id, index: PgIndex(parent.index.get() + count) };
            child.config.epoch = child.config.epoch.next();
            self.put(Pg { id: other, ..child.clone() });
            self.put(child);
            self.recovery_mut().inherit_reports(parent, other);
        }
    }

    /// Rejects a split while an SDS or SDC that uses the pool runs a release without PG split support.
    pub(in crate::state::apply) fn check_split_support(&self, id: PoolId) -> Result<(), CommandRejection> {
        let Some(pool) = self.pools.get(id) else { return Ok(()) };
        let lacks_support =
            |process: &Option<Registration>| process.as_ref().is_some_and(Registration::lacks_split_support);
        let servers: BTreeSet<_> =
            self.devices.values().filter(|device| device.pool == Some(id)).map(|device| device.sds).collect();
        let servers =
            servers.into_iter().filter_map(|sds| self.sds.get(sds)).filter(|sds| lacks_support(&sds.registration));
        let uses_pool = |sdc: SdcId| self.mappings_to(sdc).any(|mapping| self.pool_of(mapping.volume) == Some(id));
        let clients = self.sdcs.values().filter(|sdc| lacks_support(&sdc.registration) && uses_pool(sdc.id));
        let names: Vec<String> = servers
            .map(|sds| format!("server {}", sds.name))
            .chain(clients.map(|sdc| format!("client {}", sdc.name)))
            .collect();
        if names.is_empty() {
            return Ok(());
        }
        let what = format!(
            "splitting placement groups is not supported by {}; upgrade them first, or restart them if they \
                 were upgraded before the MDMs",
            listed(&names)
        );
        Err(CommandRejection::new(ErrorCode::Precondition, format!("pool {}", pool.name), what))
    }

    /// Returns a pool whose PGs have been split and that has a volume mapped to the SDC, if any.
    pub(in crate::state::apply) fn split_pool_used_by(&self, sdc: SdcId) -> Option<&Pool> {
        let pools = self.mappings_to(sdc).filter_map(|mapping| self.pools.get(self.pool_of(mapping.volume)?));
        pools.into_iter().find(|pool| pool.is_split())
    }

    pub(in crate::state) fn pool_of(&self, volume: pflex_proto::ids::VolumeId) -> Option<PoolId> {
        self.volumes.get(volume).map(|volume| volume.pool)
    }

    /// Rejects a device whose store has more PGs than its pool. This is allowed during the recovery after a restore
    /// from backup, when device reports can still raise the pool's PG count.
    pub(in crate::state::apply) fn check_store_pg_count(
        &self,
        object: &str,
        pool: &Pool,
        pg_count: u32,
    ) -> Result<(), CommandRejection> {
        if pg_count <= pool.pg_count || self.is_recovering() {
            return Ok(());
        }
        Err(store_has_more_pgs(object, pool, pg_count))
    }
}

/// Formats names for an error message: lists the first few and counts the rest.
pub fn listed(names: &[String]) -> String {
    let first = names.iter().take(MAX_LISTED).map(String::as_str).collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(MAX_LISTED) {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

/// Returns the error for a device whose store has more PGs than its pool. Only a restore from backup can lower a PG
/// count.
pub(crate) fn store_has_more_pgs(object: &str, pool: &Pool, pg_count: u32) -> CommandRejection {
    let what = format!(
        "its store has {pg_count} placement groups, but pool {} has {}: the pool was split after the backup, \
             and the recovery ended without this device; remove the device, and add it again empty",
        pool.name, pool.pg_count
    );
    CommandRejection::new(ErrorCode::Precondition, object, what)
}

/// Returns the error for a process whose release lacks PG split support, which would look for chunks in the wrong PGs.
pub(crate) fn lacks_split_support(object: impl Into<String>, pool: &Pool) -> CommandRejection {
    let what = format!(
        "its release does not support split placement groups, and pool {} was split from {} to {}; upgrade it \
             first",
        pool.name, pool.first_pg_count, pool.pg_count
    );
    CommandRejection::new(ErrorCode::Precondition, object, what)
}

/// Checks that a pool with `count` PGs can be split into `asked` PGs.
fn check_new_pg_count(object: &str, count: u32, asked: u32, max: u32) -> Result<(), CommandRejection> {
    if asked > max {
        let what = format!("{asked} placement groups exceed the maximum of {MAX_PGS_PER_POOL} (it has {count})");
        return Err(CommandRejection::new(ErrorCode::Limit, object, what));
    }
    let twice = count.saturating_mul(2);
    if asked == twice {
        return Ok(());
    }
    let what = if twice > MAX_PGS_PER_POOL {
        format!(
            "cannot change to {asked} placement groups: it has the maximum of {count}, and the count cannot decrease"
        )
    } else {
        format!("cannot change to {asked} placement groups: it has {count}, and the count can only double; use {twice}")
    };
    Err(validate::invalid(object, what))
}
