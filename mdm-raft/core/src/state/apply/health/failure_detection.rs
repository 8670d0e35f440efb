//! Applies the leader's failure detection verdicts: an SDS or some of its devices are down, or an SDS is back (safety
//! rule S23).
//!
//! All verdicts from one scan arrive in one command. Each names its process and is accepted or rejected individually.
//! Accepted verdicts take effect together in three steps: failures, then readmissions, then one reconfiguration of each
//! affected placement group. So no placement group fails over to a server that the same scan found down: if both
//! replicas fail at once, both stay in sync, and the first to return serves.

use std::collections::BTreeSet;

use pflex_proto::ids::{DeviceId, Incarnation, SdsId};

use crate::{
    command::{Answer, ErrorCode, proto},
    state::{
        apply::{
            CommandRejection, Context, Effect,
            audit::{AuditEvent, object_names::describe_readmission_delay},
            done,
            pg::Restarts,
            validate,
        },
        feature,
        limits::MAX_VERDICTS,
        model::{Component, Device, Kind, Sds, Severity, Status},
        why::time_left,
    },
};

pub(crate) use proto::sds_verdict::Verdict;

impl Verdict {
    pub(crate) const fn sds(&self) -> SdsId {
        match self {
            Self::Lost(lost) => SdsId(lost.sds_id),
            Self::Returned(returned) => SdsId(returned.sds_id),
        }
    }

    fn process(&self) -> &[u8] {
        match self {
            Self::Lost(lost) => &lost.process_id,
            Self::Returned(returned) => &returned.process_id,
        }
    }
}

impl feature::Health {
    /// Applies all verdicts (server down, server back) from one failure detection scan.
    pub(in crate::state::apply) fn apply_sds_verdicts(&mut self, context: Context, batch: &proto::JudgeSds) -> Effect {
        if batch.verdicts.len() > MAX_VERDICTS {
            return Err(validate::limit("cluster", MAX_VERDICTS, "failure detection verdicts in one command"));
        }
        let verdicts: Vec<Option<&Verdict>> = batch.verdicts.iter().map(|verdict| verdict.verdict.as_ref()).collect();
        let results = self
            .apply_verdicts(context, &verdicts)
            .into_iter()
            .map(|result| proto::VerdictResult { error: result.err().map(CommandRejection::into_error) });
        Ok(Answer::Judged(proto::Judged { results: results.collect() }))
    }

    /// Builds one audit event for the failure detection verdicts that changed the state, or `None` if none did.
    pub(in crate::state::apply) fn sds_verdicts_event(&self, batch: &proto::JudgeSds) -> Option<AuditEvent> {
        let mut changed: BTreeSet<SdsId> = self.sds.changes().map(|(id, ..)| id).collect();
        changed.extend(self.devices.changes().filter_map(|(.., now)| Some(now?.sds)));
        let effective = batch.verdicts.iter().filter_map(|verdict| verdict.verdict.as_ref());
        let mut audit_events: Vec<AuditEvent> = effective
            .filter(|verdict| changed.contains(&verdict.sds()))
            .map(|verdict| match verdict {
                Verdict::Lost(lost) => self.sds_lost_event(lost),
                Verdict::Returned(returned) => self.sds_returned_event(returned),
            })
            .collect();
        if audit_events.len() < 2 {
            return audit_events.pop();
        }
        // List server failures before recoveries in the audit event, because operators look for those.
        audit_events.sort_by_key(|audit_event| std::cmp::Reverse(audit_event.severity));
        let kind = audit_events[0].kind;
        Some(AuditEvent::merged(kind, audit_events))
    }

    /// Applies a single verdict that an SDS or the named device incarnations are down.
    pub(in crate::state::apply) fn sds_lost(&mut self, context: Context, lost: &proto::SdsLost) -> Effect {
        self.apply_verdict(context, &Verdict::Lost(lost.clone()))
    }

    pub(in crate::state::apply) fn sds_lost_event(&self, lost: &proto::SdsLost) -> AuditEvent {
        let kind = if lost.whole { "sds.lost" } else { "device.lost" };
        let readmission = if lost.whole {
            self.audit().describe_sds_readmission_delay(SdsId(lost.sds_id))
        } else {
            self.describe_device_readmission_delays(lost)
        };
        // A server that announced its shutdown is down as planned, so its audit event is no warning.
        let (planned, severity) = match lost.announced {
            _ if self.topology().is_in_maintenance(SdsId(lost.sds_id)) => ("in maintenance: ", Severity::Info),
            true => ("", Severity::Info),
            false => ("", Severity::Warning),
        };
        let what = match lost.whole && planned.is_empty() {
            true => format!("is down ({}){readmission}", lost.why),
            false => format!("{planned}{}{readmission}", lost.why),
        };
        AuditEvent::new(kind, self.audit().sds_label(SdsId(lost.sds_id)), what).with_severity(severity)
    }

    fn describe_device_readmission_delays(&self, lost: &proto::SdsLost) -> String {
        let now = self.log_time();
        let device = |named_device: &proto::DeviceLife| {
            let id = DeviceId(named_device.device_id);
            let until = self.device_readmission_time(id, now)?;
            Some(describe_readmission_delay(self.device(id)?.failures.counts(now)[1], now, until))
        };
        lost.devices.iter().find_map(device).unwrap_or_default()
    }

    /// Applies a single verdict that the same SDS process is sending heartbeats again.
    pub(in crate::state::apply) fn sds_returned(&mut self, context: Context, returned: &proto::SdsReturned) -> Effect {
        self.apply_verdict(context, &Verdict::Returned(returned.clone()))
    }

    pub(in crate::state::apply) fn sds_returned_event(&self, returned: &proto::SdsReturned) -> AuditEvent {
        AuditEvent::new("sds.return", self.audit().sds_label(SdsId(returned.sds_id)), "is active again")
    }

    fn apply_verdict(&mut self, context: Context, verdict: &Verdict) -> Effect {
        let results = self.apply_verdicts(context, &[Some(verdict)]);
        results.into_iter().collect::<Result<Vec<()>, CommandRejection>>()?;
        done(verdict.sds().get())
    }

    /// Applies failure detection verdicts together and returns one result per verdict, in order.
    fn apply_verdicts(&mut self, context: Context, verdicts: &[Option<&Verdict>]) -> Vec<Result<(), CommandRejection>> {
        let mut named = BTreeSet::new();
        let mut results: Vec<Result<(), CommandRejection>> =
            verdicts.iter().map(|verdict| self.check_verdict(*verdict, &mut named)).collect();
        let mut touched = BTreeSet::new();
        for (verdict, result) in verdicts.iter().zip(&results) {
            if let (Some(Verdict::Lost(lost)), Ok(())) = (verdict, result) {
                touched.extend(self.mark_down(context, lost));
            }
        }
        // Decide which servers skip their readmission delay, because they hold a PG's last replica, after all failures
        // and before any readmission, so that the result does not depend on the order of the verdicts.
        let mut back = Vec::new();
        for (verdict, result) in verdicts.iter().zip(&mut results) {
            if let (Some(Verdict::Returned(returned)), Ok(())) = (verdict, &result) {
                match self.readmittable_devices(context, returned) {
                    Ok(devices) => back.push((SdsId(returned.sds_id), devices)),
                    Err(refusal) => *result = Err(refusal),
                }
            }
        }
        for (sds, devices) in back {
            self.readmit(context, sds, &devices);
            touched.extend(devices);
        }
        if !touched.is_empty() {
            self.pgs_mut().reconfigure_for_liveness(&touched, &Restarts::new());
        }
        results
    }

    /// Checks that a failure detection verdict is about the registered process and is the command's only verdict for
    /// that SDS.
    fn check_verdict(&self, verdict: Option<&Verdict>, named: &mut BTreeSet<SdsId>) -> Result<(), CommandRejection> {
        let verdict = verdict.ok_or_else(|| validate::invalid("verdict", "it is empty"))?;
        let object = format!("sds {}", verdict.sds());
        if !named.insert(verdict.sds()) {
            return Err(validate::invalid(object, "it has two failure detection verdicts in one command"));
        }
        self.pgs().registered_process(verdict.sds(), verdict.process())?;
        if let Verdict::Lost(lost) = verdict {
            validate::text(&object, "reason", &lost.why)?;
        }
        Ok(())
    }

    /// Takes an SDS or some of its devices out of service, and returns the affected devices.
    fn mark_down(&mut self, context: Context, lost: &proto::SdsLost) -> BTreeSet<DeviceId> {
        let id = SdsId(lost.sds_id);
        let mut devices = self.devices_in_incarnations(id, &lost.devices);
        if lost.whole {
            // The whole server is down, so all its devices are.
            devices.extend(self.devices_of(id).map(|device| device.id));
            self.update::<Sds>(id, |sds| {
                sds.alive = false;
                sds.proven_dead |= lost.proven_dead;
            });
            let component = Component { kind: Kind::Sds, id: id.get() };
            if lost.announced {
                self.record_planned_stop(context, component, lost.why.clone());
            } else {
                self.record_status(context, component, Status::Down, lost.why.clone());
            }
        }
        for device in &devices {
            let was_alive = self.devices.get(*device).is_some_and(|device| device.alive);
            self.update::<Device>(*device, |device| device.set_in_service(false, context.log_time));
            if was_alive && !lost.whole && !self.topology().is_in_maintenance(id) {
                self.record_device_failure(context, *device);
            }
        }
        devices
    }

    /// Returns the devices of a returning SDS that may serve again. Fails during the SDS's readmission delay.
    fn readmittable_devices(
        &self,
        context: Context,
        returned: &proto::SdsReturned,
    ) -> Result<BTreeSet<DeviceId>, CommandRejection> {
        let id = SdsId(returned.sds_id);
        let alive = self.sds.get(id).is_some_and(|sds| sds.alive);
        if let Some(until) = self.sds_readmission_time(id, context.log_time).filter(|_| !alive) {
            let what = format!(
                "it has failed too often recently, so its readmission is delayed by another {}",
                time_left(context.log_time, until)
            );
            return Err(CommandRejection::new(ErrorCode::Precondition, self.audit().sds_label(id), what));
        }
        let mut devices = self.devices_in_incarnations(id, &returned.devices);
        devices.retain(|device| self.device_readmission_time(*device, context.log_time).is_none());
        Ok(devices)
    }

    fn readmit(&mut self, context: Context, id: SdsId, devices: &BTreeSet<DeviceId>) {
        self.update::<Sds>(id, |sds| {
            sds.alive = true;
            sds.proven_dead = false;
        });
        let component = Component { kind: Kind::Sds, id: id.get() };
        self.record_status(context, component, Status::Active, "heartbeats resumed".to_owned());
        for device in devices {
            self.update::<Device>(*device, |device| device.set_in_service(true, context.log_time));
        }
    }

    /// Returns the named devices of an SDS that are still in the named incarnation.
    fn devices_in_incarnations(&self, sds: SdsId, incarnations: &[proto::DeviceLife]) -> BTreeSet<DeviceId> {
        incarnations
            .iter()
            .filter_map(|named_device| {
                let device = self.devices.get(DeviceId(named_device.device_id))?;
                // A device that has not reported its PGs since a restore from backup returns only by registering, not
                // by a heartbeat (safety rule S19).
                let present =
                    device.sds == sds && device.incarnation == Incarnation(named_device.incarnation) && !device.awaited;
                present.then_some(device.id)
            })
            .collect()
    }
}
