//! Holders that were replaced while they were down, and may return with their shards before the rebuild ends.
//!
//! Such a holder is listed again as the source of a move to its successor. Both then serve the position, because each
//! may have stripes that the other lacks. The returned holder is incomplete until it has passed an audit (E13).
//!
//! **Invariant:** a former holder is not listed, and its position has no complete holder.

use pflex_proto::ids::{DeviceId, PgId};

use crate::{
    command::FORMER_HOLDERS_VERSION,
    state::{feature, model::Pg, rebuild::moves::ReplicaAssignment},
};

impl Pg {
    /// Returns the former holders with their positions.
    pub fn former_holders(&self) -> impl Iterator<Item = (u32, DeviceId)> {
        self.coding.iter().flat_map(|coding| &coding.former).map(|(position, device)| (*position, *device))
    }

    /// Restores the invariant after a change of the list or of the complete holders.
    pub(in crate::state) fn prune_former_holders(&mut self) {
        let complete: Vec<usize> = self.complete_holders().filter_map(|device| self.position_of(device)).collect();
        let Some(coding) = &mut self.coding else { return };
        coding.former.retain(|at, device| !self.replicas.contains(device) && !complete.contains(&(*at as usize)));
    }
}

impl feature::Erasure {
    /// Whether replaced holders are recorded. Older MDMs would not, and all members must have the same rows.
    pub fn remembers_holders(&self) -> bool {
        self.position().command_version_used >= FORMER_HOLDERS_VERSION
    }

    /// Records a holder that is about to be replaced. An earlier one at that position has more shards, and stays.
    pub(in crate::state) fn remember_holder(&mut self, id: PgId, device: DeviceId) {
        let coded = self.pgs.get(id).filter(|pg| pg.coding.is_some() && self.remembers_holders());
        let Some(position) = coded.and_then(|pg| pg.position_of(device)) else { return };
        self.update::<Pg>(id, |pg| {
            if let Some(coding) = &mut pg.coding {
                coding.former.entry(position as u32).or_insert(device);
            }
        });
    }

    /// Forgets a former holder that has lost its shards.
    pub(in crate::state) fn forget_holder(&mut self, device: DeviceId) {
        let remembering = self.coded_pgs().filter(|pg| pg.former_holders().any(|(_, former)| former == device));
        for id in Vec::from_iter(remembering.map(|pg| pg.id)) {
            self.update::<Pg>(id, |pg| pg.coding.iter_mut().for_each(|it| it.former.retain(|_, id| *id != device)));
        }
    }

    /// Returns a successor, and the former holder that can be listed beside it now.
    pub(crate) fn returned_holder(&self, pg: &Pg) -> Option<(DeviceId, DeviceId)> {
        let returned = pg
            .former_holders()
            .filter(|(_, former)| pg.config.primary.is_some() && self.rebuild().device_alive(*former));
        let mut pairs = returned.filter_map(|(position, former)| Some((*pg.replicas.get(position as usize)?, former)));
        pairs.find(|(successor, former)| self.assignment_after_return(pg, *successor, *former).is_ok())
    }

    /// Returns the list in which `former` is the source of a move to `successor`, or why that cannot be.
    pub(in crate::state) fn assignment_after_return(
        &self,
        pg: &Pg,
        successor: DeviceId,
        former: DeviceId,
    ) -> Result<ReplicaAssignment, String> {
        let position = pg.position_of(successor).filter(|at| pg.former_holders().any(|it| it == (*at as u32, former)));
        let position = position.ok_or_else(|| format!("device {successor} did not replace device {former}"))?;
        let device = self.devices.get(former).filter(|device| device.alive && device.pool == Some(pg.id.pool));
        let device = device.ok_or_else(|| format!("device {former} is down or in another pool"))?;
        // The operator may be about to remove a drained device.
        if device.draining.is_some() && !self.needs_holder(pg, former) {
            return Err(format!("device {former} is draining"));
        }
        // A PG has one move at a time. Another one gives way if that costs no redundancy.
        let is_whole = |id: DeviceId| pg.is_whole_on(id) && self.rebuild().device_alive(id);
        let mut replicas = match pg.move_target() {
            None => pg.replicas.clone(),
            Some(target) if pg.leaving.is_some_and(is_whole) && self.may_leave_when_full(pg, target) => {
                pg.without_move_target(target).replicas
            }
            Some(_) => return Err("another of its holders is moving".to_owned()),
        };
        let mut others = replicas.iter().filter(|id| **id != successor).filter_map(|id| self.devices.get(*id));
        if let Some(other) =
            others.find(|other| self.rebuild().fault_domain_of(other) == self.rebuild().fault_domain_of(device))
        {
            return Err(format!(
                "device {former} shares a fault domain with device {}, which is a holder (I5)",
                other.id
            ));
        }
        replicas[position] = former;
        replicas.push(successor);
        Ok(ReplicaAssignment { replicas, leaving: Some(former) })
    }
}
