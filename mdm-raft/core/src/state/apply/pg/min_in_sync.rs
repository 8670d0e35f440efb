//! Changes a pool's minimum of in-sync replicas (safety rule S29).
//!
//! Lowering it is the operator's way out while writes wait, so nothing prevents that. Raising it must not stop writes.

use pflex_proto::ids::DomainId;

use crate::{
    command::{ErrorCode, MIN_IN_SYNC_VERSION, proto},
    state::{
        apply::{CommandRejection, Effect, audit::AuditEvent, done, validate},
        feature,
        model::{Pg, Pool, Severity},
        rows::config::ConfigRow,
    },
};

impl feature::Pgs {
    pub(in crate::state::apply) fn set_min_in_sync(&mut self, set: &proto::SetMinInSync) -> Effect {
        let pool = self.named_pool(&set.pool)?;
        let id = pool.id;
        let object = format!("pool {}", pool.name);
        let minimum = set.min_in_sync;
        check_range(&object, minimum, pool.copies)?;
        if minimum > pool.min_in_sync {
            self.check_servers_enforce_minimum(&object, pool.domain)?;
            let is_short = |pg: &&Pg| {
                let staying = pg
                    .config
                    .in_sync
                    .iter()
                    .filter(|it| self.is_alive(it) && !self.topology().is_in_maintenance(it.sds));
                staying.count() < minimum as usize
            };
            if let Some(pg) = self.pgs_of(id).find(is_short) {
                let what = format!(
                    "placement group {} has fewer than {minimum} in-sync replicas on active servers, so its writes \
                     would wait; try again when its replicas are in sync (`pflex rebuild list`)",
                    pg.id
                );
                return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
            }
        }
        self.update::<Pool>(id, |pool| pool.min_in_sync = minimum);
        done(id.get())
    }

    pub(in crate::state::apply) fn set_min_in_sync_event(&self, set: &proto::SetMinInSync) -> AuditEvent {
        let what = format!("its minimum of in-sync replicas for writes is now {}", set.min_in_sync);
        let event = AuditEvent::new("pool.min_in_sync", format!("pool {}", set.pool), what);
        let is_lowered =
            self.pools.changes().any(|(_, before, _)| before.is_some_and(|it| it.min_in_sync > set.min_in_sync));
        if is_lowered { event.with_severity(Severity::Warning) } else { event }
    }

    /// Covers the whole domain, because any of its servers may get a device in the pool.
    pub(in crate::state::apply) fn check_servers_enforce_minimum(
        &self,
        object: &str,
        domain: DomainId,
    ) -> Result<(), CommandRejection> {
        let Some(sds) = self.servers_ignoring_minimum().find(|sds| sds.domain == domain) else { return Ok(()) };
        let what =
            format!("server {} runs a release that ignores a minimum of in-sync replicas; upgrade it first", sds.name);
        Err(CommandRejection::new(ErrorCode::Precondition, object, what))
    }

    /// Rules out a downgrade after something that only command version 10 knows came from a catalog, whose command is
    /// older.
    pub(in crate::state::apply) fn record_version_of_catalog(&mut self) {
        let mut position = self.position();
        position.command_version_used = position.command_version_used.max(MIN_IN_SYNC_VERSION);
        self.put(ConfigRow::Position(position));
    }
}

pub(in crate::state::apply) fn check_range(object: &str, minimum: u32, copies: u32) -> Result<(), CommandRejection> {
    if (1..=copies).contains(&minimum) {
        return Ok(());
    }
    let what =
        format!("the minimum of in-sync replicas must be from 1 to its number of copies ({copies}), got {minimum}");
    Err(validate::invalid(object, what))
}
