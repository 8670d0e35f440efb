//! Forced promotion (safety rule S12): a placement group (PG) whose in-sync replicas are all down continues from an
//! out-of-sync replica. The operator accepts the loss of writes that only the old replicas have.
//!
//! The old primary may still be running, partitioned together with some SDCs; as the only in-sync replica it needs no
//! lease. So the PG is frozen first, which stops IO token issuance for its pool. The new epoch commits once all earlier
//! tokens have expired, which the leader waits for (`api::recovery::promotion`), or once every old
//! replica is proven dead by a newer incarnation of its device. If an in-sync replica returns in time, the freeze ends
//! and no data is lost.

use pflex_proto::ids::{DeviceId, PgId, PgIndex, PoolId, Revision};

use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::{CommandRejection, Context, Effect, audit::AuditEvent, done, validate},
        feature, listed,
        model::{Freeze, LossCause, Pg, Pool, Severity},
    },
};

impl feature::Pgs {
    pub(in crate::state::apply) fn freeze_pg(&mut self, context: Context, freeze: &proto::FreezePg) -> Effect {
        let id = self.named_pg(&freeze.pool, freeze.index)?.id;
        let device = DeviceId(freeze.device_id);
        self.check_promotable(id, device)?;
        match self.freeze_of(id) {
            Some(before) if before.device == device => return done(u64::from(device.get())),
            Some(before) => {
                let what = format!(
                    "the replica on device {} is already being promoted; cancel that first with `pflex pg \
                         unfreeze`",
                    before.device
                );
                return Err(CommandRejection::new(ErrorCode::Precondition, format!("pg {id}"), what));
            }
            None => {}
        }
        let freeze = Freeze { device, at: context.revision };
        self.update::<Pool>(id.pool, |pool| {
            pool.frozen.insert(id.index, freeze);
        });
        done(u64::from(device.get()))
    }

    pub(in crate::state::apply) fn freeze_pg_event(&self, freeze: &proto::FreezePg) -> AuditEvent {
        let object = self.audit().pg_label(&freeze.pool, freeze.index);
        let what = format!(
            "frozen for a forced promotion of the replica on device {}; pool {} issues no IO tokens meanwhile",
            freeze.device_id, freeze.pool
        );
        AuditEvent::new("pg.freeze", object, what).with_severity(Severity::Critical)
    }

    /// Commits a forced promotion. The MDM leader has waited for the pool's IO tokens to expire, or has proof that the
    /// old replicas' processes are dead; all else is checked again.
    pub(in crate::state::apply) fn promote_pg(&mut self, promote: &proto::PromotePg) -> Effect {
        let id = self.named_pg(&promote.pool, promote.index)?.id;
        let device = DeviceId(promote.device_id);
        validate::text(&format!("pg {id}"), "reason", &promote.why_safe)?;
        let waited = Freeze { device, at: Revision(promote.frozen_at) };
        if self.freeze_of(id) != Some(waited) {
            let what = format!("it is not frozen for device {device}, or was frozen again since; freeze it first");
            return Err(CommandRejection::new(ErrorCode::Precondition, format!("pg {id}"), what));
        }
        self.check_promotable(id, device)?;
        let Some(member) = self.current_member(device) else { return done(0_u64) };
        let in_sync = vec![member];
        let assignment = match self.pgs.get(id) {
            // The source and the target of a move may each have shards that the other lacks (E12).
            Some(pg) if pg.coding.is_some() => pg.assignment(),
            Some(pg) if pg.move_target() == Some(device) => pg.final_replicas().collect::<Vec<_>>().into(),
            Some(pg) => {
                pg.move_target().map_or_else(|| pg.assignment(), |move_target| pg.without_move_target(move_target))
            }
            None => return done(0_u64),
        };
        self.open_epoch_with_assignment(id, assignment, in_sync, Some(device));
        self.activate_pg(id);
        self.update::<Pg>(id, |pg| pg.forced = true);
        self.health_mut().record_pool_loss(LossCause::ForcedPromotion, &promote.pool, id.pool);
        self.clear_freeze(id);
        done(u64::from(device.get()))
    }

    pub(in crate::state::apply) fn promote_pg_event(&self, promote: &proto::PromotePg) -> AuditEvent {
        let object = self.audit().pg_label(&promote.pool, promote.index);
        let names = self.pool_by_name(&promote.pool).map(|pool| self.volumes_at_risk(pool.id)).unwrap_or_default();
        let volumes = if names.is_empty() { String::new() } else { format!(" ({})", listed(&names)) };
        let what = format!(
            "forced promotion of the replica on {}: writes that only {} had are lost, so all volumes of pool \
             {}{volumes} and their snapshots may have older data or zeros; {}",
            self.audit().device_phrase(DeviceId(promote.device_id)),
            self.audit().previous_in_sync_devices(),
            promote.pool,
            promote.why_safe
        );
        AuditEvent::new("pg.promote", object, what).with_severity(Severity::Critical)
    }

    pub(in crate::state::apply) fn unfreeze_pg(&mut self, unfreeze: &proto::UnfreezePg) -> Effect {
        let id = self.named_pg(&unfreeze.pool, unfreeze.index)?.id;
        if self.freeze_of(id).is_none() {
            return Err(CommandRejection::new(ErrorCode::Precondition, format!("pg {id}"), "it is not frozen"));
        }
        self.clear_freeze(id);
        done(0_u64)
    }

    pub(in crate::state::apply) fn unfreeze_pg_event(&self, unfreeze: &proto::UnfreezePg) -> AuditEvent {
        let object = self.audit().pg_label(&unfreeze.pool, unfreeze.index);
        AuditEvent::new("pg.unfreeze", object, "the forced promotion was cancelled").with_severity(Severity::Warning)
    }

    /// Ends a PG's pending forced promotion, if it has one.
    pub(in crate::state::apply) fn clear_freeze(&mut self, id: PgId) {
        if self.freeze_of(id).is_some() {
            self.update::<Pool>(id.pool, |pool| {
                pool.frozen.remove(&id.index);
            });
        }
    }

    /// Returns the pending forced promotion of a PG, if any.
    pub fn freeze_of(&self, id: PgId) -> Option<Freeze> {
        self.pools.get(id.pool)?.frozen.get(&id.index).copied()
    }

    /// Returns whether every replica that may have served a PG is proven dead: its device has registered a newer
    /// incarnation, and only one process can have a device open (safety rule S8).
    pub fn old_replicas_are_dead(&self, pg: &Pg) -> bool {
        pg.complete_replicas()
            .iter()
            .all(|member| self.devices.get(member.device).is_some_and(|device| device.incarnation > member.incarnation))
    }

    fn named_pg(&self, pool: &str, index: u32) -> Result<&Pg, CommandRejection> {
        let pool: PoolId = self.named_pool(pool)?.id;
        let id = PgId { pool, index: PgIndex(index) };
        let object = format!("pg {id}");
        self.pgs
            .get(id)
            .ok_or_else(|| CommandRejection::new(ErrorCode::NotFound, object, "there is no such placement group"))
    }

    /// Rejects a forced promotion of a replica that is unnecessary or impossible.
    fn check_promotable(&self, id: PgId, device: DeviceId) -> Result<(), CommandRejection> {
        let object = format!("pg {id}");
        let refuse = |what: String| Err(CommandRejection::new(ErrorCode::Precondition, object.clone(), what));
        if self.is_recovering() {
            return refuse(
                "the cluster is recovering from a backup; run `pflex cluster end-recovery` first".to_owned(),
            );
        }
        let Some(pg) = self.pgs.get(id) else { return refuse("there is no such placement group".to_owned()) };
        if let Some(primary) = pg.config.primary {
            return refuse(format!("it needs no promotion: its replica on device {primary} is in sync and in service"));
        }
        if !pg.has_replica_on(device) {
            let replicas = pg.replicas.iter().filter(|other| pg.has_replica_on(**other));
            let replicas: Vec<String> = replicas.map(ToString::to_string).collect();
            return refuse(format!(
                "device {device} has no replica of it; its replicas are on devices {}",
                replicas.join(", ")
            ));
        }
        if !self.devices.get(device).is_some_and(|device| device.alive) {
            return refuse(format!("device {device} is down; start its server first"));
        }
        Ok(())
    }
}
