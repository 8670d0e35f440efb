//! Transfers primary roles to other in-sync replicas, for example to servers that returned or were added. Both replicas
//! have every acknowledged write, so no data is copied. The new primary waits for the lease it granted to the old one,
//! which returns it at once (safety rule S6). The planner (`planner::primary_balance`) chooses the transfers; this
//! module validates each one in log order.

use pflex_proto::ids::{DeviceId, Epoch, PgId, PgIndex, PoolId};

use crate::{
    command::{Answer, proto},
    state::{
        apply::{Effect, audit::AuditEvent, validate},
        feature,
        limits::MAX_MOVES,
    },
};

impl feature::Pgs {
    /// Applies the primary transfers of a command in order. Each is accepted or rejected individually.
    pub(in crate::state::apply) fn transfer_primaries(&mut self, command: &proto::MoveLeads) -> Effect {
        let pool = PoolId(command.pool_id);
        let object = format!("pool {}", self.existing_pool(pool)?.name);
        if command.moves.len() > MAX_MOVES {
            return Err(validate::limit(object, MAX_MOVES, "primary moves in one command"));
        }
        let results = command.moves.iter().map(|step| {
            let id = PgId { pool, index: PgIndex(step.index) };
            let verdict = self.check_primary_transfer(id, step);
            if let Ok(primary) = verdict
                && let Some(in_sync) = self.pgs.get(id).map(|pg| pg.config.in_sync.clone())
            {
                self.open_epoch(id, in_sync, Some(primary));
            }
            self.proposal_result(id, verdict.map(drop))
        });
        Ok(Answer::Reconfigured(proto::Reconfigured { results: results.collect() }))
    }

    pub(in crate::state::apply) fn transfer_primaries_event(&self, moves: &proto::MoveLeads) -> AuditEvent {
        let pool = self.pool(PoolId(moves.pool_id)).map_or_else(|| "?".to_owned(), |pool| pool.name.clone());
        AuditEvent::new("pg.lead", format!("pool {pool}"), self.audit().describe_primary_transfers(moves.into_reach))
    }

    /// Returns the new primary of a placement group, or the reason why the transfer is rejected.
    fn check_primary_transfer(&self, id: PgId, step: &proto::LeadMove) -> Result<DeviceId, String> {
        let pg = self.pgs.get(id).ok_or_else(|| "there is no such placement group".to_owned())?;
        let config = &pg.config;
        let to = DeviceId(step.to_device_id);
        if config.epoch != Epoch(step.expected_epoch) {
            return Err(format!("the PG has changed: the epoch is {}, not {}", config.epoch, step.expected_epoch));
        }
        match config.primary {
            // A PG also has no primary during the recovery after a restore (safety rule S19) and while a forced
            // promotion is pending (S12).
            None => return Err("it has no primary".to_owned()),
            Some(primary) if primary == to => return Err(format!("device {to} is already its primary")),
            Some(_) => {}
        }
        let member = config.member(to).ok_or_else(|| format!("its replica on device {to} is out of sync"))?;
        if !self.is_alive(member) {
            return Err(format!("{member} is down"));
        }
        if self.topology().is_in_maintenance(member.sds) {
            return Err(format!("{} is in maintenance", self.audit().server_phrase(member.sds)));
        }
        Ok(to)
    }
}
