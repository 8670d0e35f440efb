//! Replicas that a device keeps after they were rebuilt elsewhere. If their PG returns to the device, a resync trusts
//! their versions, so content that no comparison has seen may come back.

use pflex_proto::ids::DeviceId;

use crate::state::{
    feature,
    model::{Device, Pg},
};

impl feature::Verification {
    /// Marks the absent devices, which cannot have deleted their former replicas.
    pub(super) fn suspect_absent_devices(&mut self) {
        let all: Vec<_> = self.devices.keys().collect();
        all.into_iter().for_each(|id| self.suspect_if_absent(id));
    }

    /// Marks the absent devices that this command took out of an unsettled PG, and has the PGs compared again that it
    /// gave to a marked device.
    pub(in crate::state::apply) fn follow_strays(&mut self) {
        if !self.has_content_checks() {
            return;
        }
        let mut dropped = Vec::new();
        let mut doubtful = Vec::new();
        for (id, before, now) in self.pgs.changes() {
            let Some((before, now)) = before.zip(now) else { continue };
            if self.unsettled(before).is_some() {
                dropped.extend(replicas_only_in(before, now));
            }
            let may_have_strays = |device| self.devices.get(device).is_some_and(|device| device.may_have_strays);
            if now.replica_count() > 1 && replicas_only_in(now, before).any(may_have_strays) {
                doubtful.push(id);
            }
        }
        dropped.into_iter().for_each(|id| self.suspect_if_absent(id));
        doubtful.into_iter().for_each(|id| self.update::<Pg>(id, |pg| pg.verification.restart()));
    }

    fn suspect_if_absent(&mut self, id: DeviceId) {
        if self.devices.get(id).is_some_and(|device| !device.alive) {
            self.update::<Device>(id, |device| device.may_have_strays = true);
        }
    }
}

fn replicas_only_in<'a>(pg: &'a Pg, other: &'a Pg) -> impl Iterator<Item = DeviceId> + 'a {
    let has_replica = |pg: &Pg, device: DeviceId| pg.replicas.contains(&device) && pg.has_replica_on(device);
    pg.replicas.iter().copied().filter(move |device| has_replica(pg, *device) && !has_replica(other, *device))
}
