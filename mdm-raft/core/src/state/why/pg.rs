//! Explains the state of a placement group (PG) and of each of its replicas.

use pflex_proto::ids::{DeviceId, LogTime};

use super::{Cause, Explanation, cause, cause_at};
use crate::health::{Noun, ObjectState};
use crate::state::{PgState, feature, model::Pg};

impl feature::Causes {
    pub(super) fn why_pg(&self, pg: &Pg, now: LogTime) -> Explanation {
        let replica_targets = self.rebuild().replica_targets(pg.id.pool, now);
        let state = match self.pg_state(pg) {
            PgState::Active => ObjectState::Active,
            PgState::Degraded => ObjectState::Degraded,
            PgState::Unavailable => ObjectState::Unavailable,
        };
        let config = &pg.config;
        let event = self.event(pg.since).map(|e| format!(": {}: {}", e.object, e.what)).unwrap_or_default();
        let mut causes = vec![cause_at(
            format!("it has been in epoch {} since revision {}{event}", config.epoch, pg.since),
            pg.since,
        )];
        if let Some(pool) = self.pool(pg.id.pool).filter(|_| self.pgs().is_below_min_in_sync(pg)) {
            causes.extend(
                self.pgs().describe_waiting_writes(pool).map(|why| cause(format!("it serves only reads: {why}"))),
            );
        }
        if let Some(scheme) = pg.scheme() {
            let outlook = match self.erasure().failures_survived(pg) {
                None => "its data is not known to be readable".to_owned(),
                Some(0) => "it survives no further failure".to_owned(),
                Some(1) => "it survives another failure".to_owned(),
                Some(failures) => format!("it survives {failures} failures"),
            };
            let complete = self.erasure().complete_positions(pg);
            causes.push(cause(format!("{complete} of its {scheme} holders are complete and in service; {outlook}")));
        }
        if !pg.is_activated() {
            let others = pg.fallback_replicas().map(|member| member.device.to_string()).collect::<Vec<_>>().join(", ");
            let what = "this epoch is not activated yet";
            causes.push(cause_at(
                format!("{what}: the replica on device {others} also has all writes and can still become primary"),
                pg.since,
            ));
        }
        if pg.forced {
            causes.push(cause_at(
                "its replica was promoted by force: writes that only the previous in-sync replicas had are lost",
                pg.since,
            ));
        }
        causes.extend(self.reported_causes(pg));
        for device in &pg.replicas {
            let member = config.member(*device);
            let role = match member {
                Some(_) if config.primary == Some(*device) => "the primary",
                Some(_) if pg.lost_unflushed.contains(device) => {
                    "in sync but restarted: it waits for another replica, which may still have unflushed writes \
                     (`pflex pg force-promote` discards those)"
                }
                None if pg.is_complete_on(*device) => {
                    "out of sync, but has all writes until the current epoch is activated"
                }
                None if pg.move_target() == Some(*device) => "resyncing as the target of a move",
                Some(member) if self.is_alive(member) => "in sync",
                Some(_) => "in sync but down: it has writes that the others may lack",
                None => "out of sync: it lacks writes until it is resynced",
            };
            let device_cause = self.device(*device).map(|device| self.device_cause(device));
            let Cause { what, revision } = device_cause.unwrap_or_else(|| cause("the device was removed"));
            let outlook = self
                .rebuild()
                .rebuild_outlook(pg, *device, &replica_targets)
                .map(|outlook| format!("; {outlook}"))
                .unwrap_or_default();
            let moves = match (pg.leaving, pg.move_target()) {
                (Some(leaving), Some(to)) if leaving == *device => format!(", and is moving to device {to}"),
                _ => String::new(),
            };
            let standing = match pg.position_of(*device).filter(|_| pg.coding.is_some()) {
                None => format!("its replica on device {device} is {role}"),
                Some(position) => {
                    let shards = if pg.is_complete_holder(*device) { "complete" } else { "incomplete" };
                    let replica =
                        if pg.has_replica_on(*device) { format!(", and its replica is {role}") } else { String::new() };
                    format!("its holder of position {position} on device {device} is {shards}{replica}")
                }
            };
            causes.push(Cause { what: format!("{standing}{moves}; {what}{outlook}"), revision });
        }
        Explanation { object: Noun::Pg.named(pg.id), state, causes }
    }

    /// Explains which configuration a restore from backup chooses for this PG (safety rule S19).
    fn reported_causes(&self, pg: &Pg) -> Vec<Cause> {
        let Some(choice) = self.recovery().choice_for(pg.id) else { return Vec::new() };
        let known = &choice.newest;
        let list = |devices: &mut dyn Iterator<Item = DeviceId>| {
            devices.map(|device| device.to_string()).collect::<Vec<_>>().join(", ")
        };
        let mut causes = vec![cause(format!(
            "its newest configuration from before the restore is epoch {} of generation {}, in sync on devices {}",
            known.epoch,
            known.generation,
            list(&mut known.in_sync.iter().map(|member| member.device))
        ))];
        if !choice.unreported.is_empty() {
            let devices = list(&mut choice.unreported.iter().map(|member| member.device));
            causes.push(cause(format!("of those, devices {devices} have not reported since the restore")));
        }
        if !choice.emptied.is_empty() {
            let devices = list(&mut choice.emptied.iter().map(|member| member.device));
            causes.push(cause(format!("of those, devices {devices} have lost their replica")));
        }
        causes
    }
}
