//! Explains the state of a device.

use std::collections::BTreeMap;

use pflex_proto::ids::{LogTime, Revision};

use super::{Cause, Explanation, cause, cause_at, time_left};
use crate::health::{Noun, ObjectState};
use crate::state::{RebuildOutlook, feature, model::Device};

impl feature::Causes {
    pub(super) fn why_device(&self, device: &Device, now: LogTime) -> Explanation {
        let mut causes = vec![self.device_cause(device)];
        causes.extend(self.drain_causes(device, now));
        if let Some(until) = self.health().device_readmission_time(device.id, self.log_time()).filter(|_| !device.alive)
        {
            let failures = device.failures.counts(self.log_time())[1];
            causes.push(cause(format!(
                "it failed {failures} times within an hour, so its readmission is delayed by another {}",
                time_left(now, until)
            )));
        }
        if let Some(until) = device.out_of_space_until(now) {
            causes.push(cause(format!(
                "it ran out of space, and receives no replicas for another {}",
                time_left(now, until)
            )));
        }
        causes.extend(device.slow.as_ref().map(|why| cause(format!("it is slow: {why}"))));
        causes.extend(device.slow.is_some().then(|| cause(self.health().describe_slow_device(device))));
        if let Some(faults) = &device.faults {
            causes.push(cause(format!("disk faults in incarnation {}: {}", faults.incarnation, faults.describe())));
        }
        let mut in_sync = 0;
        let mut joining = 0;
        let mut coded = 0;
        let mut complete = 0;
        let replica_targets = device.pool.map(|pool| self.rebuild().replica_targets(pool, now));
        let mut outlooks: BTreeMap<RebuildOutlook, u32> = BTreeMap::new();
        for pg in self.pgs.values().filter(|pg| pg.replicas.contains(&device.id)) {
            match pg.config.member(device.id) {
                Some(_) => in_sync += 1,
                None => joining += u32::from(pg.has_replica_on(device.id)),
            }
            coded += u32::from(pg.coding.is_some());
            complete += u32::from(pg.is_complete_holder(device.id));
            if let Some(outlook) = replica_targets
                .as_ref()
                .and_then(|replica_targets| self.rebuild().rebuild_outlook(pg, device.id, replica_targets))
            {
                *outlooks.entry(outlook).or_default() += 1;
            }
        }
        causes.push(cause(format!("it holds {in_sync} in-sync and {joining} out-of-sync replicas")));
        if coded > 0 {
            causes.push(cause(format!("it holds shards of {coded} placement groups, and is complete in {complete}")));
        }
        causes.extend(outlooks.iter().map(|(outlook, copies)| match copies {
            1 => cause(format!("for 1 replica on it: {outlook}")),
            copies => cause(format!("for {copies} replicas on it: {outlook}")),
        }));
        causes.extend(self.sds(device.sds).filter(|sds| !sds.alive).map(|sds| self.sds_cause(sds)));
        let state = if device.alive { ObjectState::InService } else { ObjectState::OutOfService };
        Explanation { object: Noun::Device.named(device.id), state, causes }
    }

    /// Explains a device's drain and what blocks it.
    pub(super) fn drain_causes(&self, device: &Device, now: LogTime) -> Vec<Cause> {
        let Some(since) = device.draining else {
            let what = "its protected maintenance has ended; it is refilled once it is in service";
            return device.needs_refill.then(|| cause(what.to_owned())).into_iter().collect();
        };
        let left = self.rebuild().replicas_on(device.id);
        let what = match left {
            0 if device.drain_is_temporary => {
                format!("device {} is empty until the protected maintenance ends", device.id)
            }
            0 => format!("device {} is drained and empty: it can be removed", device.id),
            left => format!("device {} is draining: {left} replicas are still to move", device.id),
        };
        let mut causes = vec![cause_at(what, since.revision)];
        let waits = device
            .pool
            .filter(|_| left > 0)
            .map(|pool| self.rebuild().drain_waits_for(pool, &self.rebuild().replica_targets(pool, now)));
        causes.extend(waits.into_iter().flatten().map(cause));
        causes
    }

    pub(super) fn device_cause(&self, device: &Device) -> Cause {
        let sds = self.sds(device.sds).map_or_else(|| device.sds.to_string(), |sds| sds.name.clone());
        if device.alive {
            return cause(format!("device {} ({}) on server {sds} is in service", device.id, device.path));
        }
        let place = self.topology().describe_last_path(device);
        if let Some(refused) = &device.refused {
            let last_event =
                self.last_event(&format!("device {} of sds {sds}", device.id), &["device.refused", "device.emptied"]);
            let what = format!(
                "device {} on server {sds} is down ({place}), refused by its server: {}{}",
                device.id,
                refused.why,
                self.topology().describe_refused_device(device)
            );
            return cause_at(what, last_event.map_or(Revision(0), |event| event.revision));
        }
        let last = self.last_event(&format!("sds {sds}"), &["device.lost", "sds.lost", "component.register"]);
        let why = last.map(|event| format!("; last event of its server: {}", event.what)).unwrap_or_default();
        cause_at(
            format!("device {} on server {sds} is down ({place}){why}", device.id),
            last.map_or(Revision(0), |event| event.revision),
        )
    }
}
