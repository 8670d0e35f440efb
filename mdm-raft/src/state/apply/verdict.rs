//! Applies the leader's failure detection verdicts: an SDS or some of its devices are down, or an SDS is back (S23).
//!
//! All verdicts from one scan arrive in one command. Each names its process and is accepted or rejected individually.
//! Accepted verdicts take effect together in three steps: failures, then readmissions, then one reconfiguration of each
//! affected placement group. So no placement group fails over to a server that the same scan found down: if both
//! replicas fail at once, both stay in sync, and the first to return serves.

use std::collections::BTreeSet;

use pflex_proto::ids::{DeviceId, Incarnation, SdsId};

use super::{
    Context, Effect, Refusal,
    audit::{Deed, labels::kept_out_words},
    done, validate,
};
use crate::{
    command::{Answer, ErrorCode, proto},
    state::{
        State,
        limits::MAX_VERDICTS,
        model::{Component, Kind, Severity, Status},
        why::time_left,
    },
};

pub(super) use proto::sds_verdict::Verdict;

use super::pg::Restarts;

impl Verdict {
    /// Returns the SDS that the verdict is about.
    pub(super) const fn sds(&self) -> SdsId {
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

impl State {
    /// Applies all verdicts from one scan.
    pub(super) fn judge_sds(&mut self, context: Context, judge: &proto::JudgeSds) -> Effect {
        if judge.verdicts.len() > MAX_VERDICTS {
            return Err(validate::limit("cluster", MAX_VERDICTS, "verdicts in one command"));
        }
        let verdicts: Vec<Option<&Verdict>> = judge.verdicts.iter().map(|verdict| verdict.verdict.as_ref()).collect();
        let results = self.carry_out(context, &verdicts).into_iter().map(|result| proto::VerdictResult {
            error: result.err().map(|refusal| proto::Error {
                code: refusal.code.into(),
                what: refusal.what,
                object: refusal.object,
            }),
        });
        Ok(Answer::Judged(proto::Judged { results: results.collect() }))
    }

    /// Builds one audit event for the verdicts that changed the state, or `None` if none did.
    pub(super) fn judge_sds_deed(&self, judge: &proto::JudgeSds) -> Option<Deed> {
        let mut changed: BTreeSet<SdsId> = self.sds.changes().map(|(id, ..)| id).collect();
        changed.extend(self.devices.changes().filter_map(|(.., now)| Some(now?.sds)));
        let effective = judge.verdicts.iter().filter_map(|verdict| verdict.verdict.as_ref());
        let mut deeds: Vec<Deed> = effective
            .filter(|verdict| changed.contains(&verdict.sds()))
            .map(|verdict| match verdict {
                Verdict::Lost(lost) => self.sds_lost_deed(lost),
                Verdict::Returned(returned) => self.sds_returned_deed(returned),
            })
            .collect();
        if deeds.len() < 2 {
            return deeds.pop();
        }
        // List failures first, because operators look for those.
        deeds.sort_by_key(|deed| std::cmp::Reverse(deed.severity));
        let kind = deeds[0].kind;
        Some(Deed::of_several(kind, deeds))
    }

    /// Applies a single verdict that an SDS or the named device incarnations are down.
    pub(super) fn sds_lost(&mut self, context: Context, lost: &proto::SdsLost) -> Effect {
        self.carry_out_one(context, &Verdict::Lost(lost.clone()))
    }

    pub(super) fn sds_lost_deed(&self, lost: &proto::SdsLost) -> Deed {
        let kind = if lost.whole { "sds.lost" } else { "device.lost" };
        let kept_out = if lost.whole { self.kept_out_words(SdsId(lost.sds_id)) } else { self.devices_kept_out(lost) };
        // Planned downtime is not a warning.
        let (planned, severity) = match lost.announced {
            _ if self.is_in_maintenance(SdsId(lost.sds_id)) => ("in maintenance: ", Severity::Info),
            true => ("", Severity::Info),
            false => ("", Severity::Warning),
        };
        let what = match lost.whole && planned.is_empty() {
            true => format!("is down ({}){kept_out}", lost.why),
            false => format!("{planned}{}{kept_out}", lost.why),
        };
        Deed::new(kind, self.sds_label(SdsId(lost.sds_id)), what).severe(severity)
    }

    fn devices_kept_out(&self, lost: &proto::SdsLost) -> String {
        let now = self.log_time();
        let device = |life: &proto::DeviceLife| {
            let id = DeviceId(life.device_id);
            let until = self.device_kept_out(id, now)?;
            Some(kept_out_words(self.device(id)?.losses.counts(now)[1], now, until))
        };
        lost.devices.iter().find_map(device).unwrap_or_default()
    }

    /// Applies a single verdict that the same SDS process is sending heartbeats again.
    pub(super) fn sds_returned(&mut self, context: Context, returned: &proto::SdsReturned) -> Effect {
        self.carry_out_one(context, &Verdict::Returned(returned.clone()))
    }

    pub(super) fn sds_returned_deed(&self, returned: &proto::SdsReturned) -> Deed {
        Deed::new("sds.return", self.sds_label(SdsId(returned.sds_id)), "is active again")
    }

    fn carry_out_one(&mut self, context: Context, verdict: &Verdict) -> Effect {
        let results = self.carry_out(context, &[Some(verdict)]);
        results.into_iter().collect::<Result<Vec<()>, Refusal>>()?;
        done(verdict.sds().get())
    }

    /// Applies verdicts together and returns one result per verdict, in order.
    fn carry_out(&mut self, context: Context, verdicts: &[Option<&Verdict>]) -> Vec<Result<(), Refusal>> {
        let mut named = BTreeSet::new();
        let mut results: Vec<Result<(), Refusal>> =
            verdicts.iter().map(|verdict| self.may_stand(*verdict, &mut named)).collect();
        let mut touched = BTreeSet::new();
        for (verdict, result) in verdicts.iter().zip(&results) {
            if let (Some(Verdict::Lost(lost)), Ok(())) = (verdict, result) {
                touched.extend(self.lose(context, lost));
            }
        }
        // Decide which servers have a last replica after all failures and before any readmission, so that the result
        // does not depend on the order of the verdicts.
        let mut back = Vec::new();
        for (verdict, result) in verdicts.iter().zip(&mut results) {
            if let (Some(Verdict::Returned(returned)), Ok(())) = (verdict, &result) {
                match self.readmitted(context, returned) {
                    Ok(devices) => back.push((SdsId(returned.sds_id), devices)),
                    Err(refusal) => *result = Err(refusal),
                }
            }
        }
        for (sds, devices) in back {
            self.take_back(context, sds, &devices);
            touched.extend(devices);
        }
        if !touched.is_empty() {
            self.settle_pgs(&touched, &Restarts::new());
        }
        results
    }

    /// Checks that a verdict is about the registered process and is the command's only verdict for that SDS.
    fn may_stand(&self, verdict: Option<&Verdict>, named: &mut BTreeSet<SdsId>) -> Result<(), Refusal> {
        let verdict = verdict.ok_or_else(|| validate::invalid("verdict", "it is empty"))?;
        let object = format!("sds {}", verdict.sds());
        if !named.insert(verdict.sds()) {
            return Err(validate::invalid(object, "it has two verdicts in one command"));
        }
        self.registered_process(verdict.sds(), verdict.process())?;
        if let Verdict::Lost(lost) = verdict {
            validate::text(&object, "reason", &lost.why)?;
        }
        Ok(())
    }

    /// Takes an SDS or some of its devices out of service, and returns the affected devices.
    fn lose(&mut self, context: Context, lost: &proto::SdsLost) -> BTreeSet<DeviceId> {
        let id = SdsId(lost.sds_id);
        let mut devices = self.present_lives(id, &lost.devices);
        if lost.whole {
            // The failed process had all of them open, because a registration lists every open device.
            devices.extend(self.devices_of(id).map(|device| device.id));
            self.sds.update(id, |sds| {
                sds.alive = false;
                sds.proven_dead |= lost.proven_dead;
            });
            let component = Component { kind: Kind::Sds, id: id.get() };
            if lost.announced {
                self.note_planned_stop(context, component, lost.why.clone());
            } else {
                self.note_status(context, component, Status::Down, lost.why.clone());
            }
        }
        for device in &devices {
            let was_alive = self.devices.get(*device).is_some_and(|device| device.alive);
            self.devices.update(*device, |device| device.serve(false, context.log_time));
            if was_alive && !lost.whole && !self.is_in_maintenance(id) {
                self.note_device_loss(context, *device);
            }
        }
        devices
    }

    /// Returns the devices of a returning SDS that may serve again. Fails during the SDS's readmission delay.
    fn readmitted(&self, context: Context, returned: &proto::SdsReturned) -> Result<BTreeSet<DeviceId>, Refusal> {
        let id = SdsId(returned.sds_id);
        let alive = self.sds.get(id).is_some_and(|sds| sds.alive);
        if let Some(until) = self.sds_kept_out(id, context.log_time).filter(|_| !alive) {
            let what = format!(
                "it has failed too often recently, so its readmission is delayed by another {}",
                time_left(context.log_time, until)
            );
            return Err(Refusal::new(ErrorCode::Precondition, self.sds_label(id), what));
        }
        let mut devices = self.present_lives(id, &returned.devices);
        devices.retain(|device| self.device_kept_out(*device, context.log_time).is_none());
        Ok(devices)
    }

    fn take_back(&mut self, context: Context, id: SdsId, devices: &BTreeSet<DeviceId>) {
        self.sds.update(id, |sds| {
            sds.alive = true;
            sds.proven_dead = false;
        });
        let component = Component { kind: Kind::Sds, id: id.get() };
        self.note_status(context, component, Status::Active, "heartbeats resumed".to_owned());
        for device in devices {
            self.devices.update(*device, |device| device.serve(true, context.log_time));
        }
    }

    /// Returns the named devices of an SDS that are still in the named incarnation.
    fn present_lives(&self, sds: SdsId, lives: &[proto::DeviceLife]) -> BTreeSet<DeviceId> {
        lives
            .iter()
            .filter_map(|life| {
                let device = self.devices.get(DeviceId(life.device_id))?;
                // A device that has not reported since a restore can return only by registering (S19).
                let present =
                    device.sds == sds && device.incarnation == Incarnation(life.incarnation) && !device.awaited;
                present.then_some(device.id)
            })
            .collect()
    }
}
