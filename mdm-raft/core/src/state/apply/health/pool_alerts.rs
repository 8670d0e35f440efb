//! Records the pool fullness levels and placement problems that the leader reports. The decisions are made in
//! `state::capacity::fullness_warnings` and `state::rebuild::replacement`.

use pflex_proto::ids::{ByteCount, DeviceId};

use crate::{
    command::proto,
    state::{
        apply::{Effect, audit::AuditEvent, done, validate},
        feature,
        limits::MAX_BATCH,
        model::{Fullness, FullnessWarning, PlacementProblem, Pool, Severity},
    },
};

const FULLNESS_KIND: &str = "pool.room";
const PLACEMENT_KIND: &str = "pool.places";

impl feature::Health {
    /// Stores each pool's fullness level and placement problem, as the MDM leader reports them. Skips pools that have
    /// since been deleted.
    pub(in crate::state::apply) fn record_pool_fullness(&mut self, report: &proto::JudgeRoom) -> Effect {
        if report.pools.len().max(report.places.len()) > MAX_BATCH {
            return Err(validate::limit("pools", MAX_BATCH, "pools in one command"));
        }
        for room in &report.pools {
            let filling = Fullness::from_code(room.stage).map(|stage| FullnessWarning {
                stage,
                percent: room.percent,
                device: DeviceId(room.device_id),
                writable: ByteCount(room.writable_bytes),
            });
            if self.pools.get(room.pool_id.into()).is_some_and(|pool| pool.fullness != filling) {
                self.update::<Pool>(room.pool_id.into(), |pool| pool.fullness = filling);
            }
        }
        for placement in &report.places {
            let id = placement.pool_id.into();
            let problem = PlacementProblem::from_code(placement.no_place);
            if self.pools.get(id).is_some_and(|pool| pool.placement_problem != problem) {
                self.update::<Pool>(id, |pool| pool.placement_problem = problem);
            }
        }
        done(0_u64)
    }

    /// Builds the audit event, with one part for each change of a pool's fullness level or placement problem.
    pub(in crate::state::apply) fn pool_fullness_event(&self, report: &proto::JudgeRoom) -> Option<AuditEvent> {
        let placement_event = |(_, before, now): (_, Option<&Pool>, Option<&Pool>)| {
            let before = before.and_then(|pool| pool.placement_problem);
            let pool = now?;
            let object = format!("pool {}", pool.name);
            let copies =
                report.places.iter().find(|placement| placement.pool_id == pool.id.get()).map_or(0, |row| row.copies);
            let audit_event = match pool.placement_problem {
                None => AuditEvent::new(PLACEMENT_KIND, object, "no replicas are missing any more"),
                Some(problem) => {
                    let copies = if copies == 1 { "1 replica".to_owned() } else { format!("{copies} replicas") };
                    let what = format!("the rebuild of {copies} is blocked: {}", problem.describe());
                    AuditEvent::new(PLACEMENT_KIND, object, what).with_severity(Severity::Warning)
                }
            };
            (before != pool.placement_problem).then_some(audit_event)
        };
        let audit_event = |(_, before, now): (_, Option<&Pool>, Option<&Pool>)| {
            let before = before.and_then(|pool| pool.fullness);
            let pool = now?;
            let object = format!("pool {}", pool.name);
            let (what, severity) = match pool.fullness {
                None => ("it has enough free space again".to_owned(), Severity::Info),
                Some(filling) => {
                    let less = before.is_some_and(|before| before.stage > filling.stage);
                    let severity = match filling.stage {
                        _ if less => Severity::Info,
                        Fullness::Full => Severity::Critical,
                        Fullness::Filling | Fullness::NearlyFull => Severity::Warning,
                    };
                    (filling.describe(), severity)
                }
            };
            let stage = |filling: Option<FullnessWarning>| filling.map(|filling| filling.stage);
            (stage(before) != stage(pool.fullness))
                .then(|| AuditEvent::new(FULLNESS_KIND, object, what).with_severity(severity))
        };
        let mut audit_events: Vec<AuditEvent> = self.pools.changes().filter_map(audit_event).collect();
        audit_events.extend(self.pools.changes().filter_map(placement_event));
        let kind = audit_events.first()?.kind;
        if audit_events.len() > 1 { Some(AuditEvent::merged(kind, audit_events)) } else { audit_events.pop() }
    }
}
