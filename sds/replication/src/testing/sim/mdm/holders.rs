//! The model MDM's holders: their positions, which are complete, and their moves (E2, E9, E12).
//!
//! Holders and replicas start on the same devices, but then move independently. The core does not rely on the real
//! MDM's coupling, and this also covers a primary that holds no shards.

use std::sync::Arc;

use pflex_erasure::Scheme;
use pflex_proto::ids::{DeviceId, Incarnation, Member, PgId};

use super::Mdm;
use crate::erasure::{Coding, Holder};

impl Mdm {
    /// Creates a coded PG on the first of these devices, and registers them all.
    pub(crate) fn create_coded(&mut self, pg: PgId, scheme: Scheme, devices: &[DeviceId]) {
        self.create(pg, devices[..=scheme.parity_shards()].to_vec(), Incarnation(1));
        self.devices.extend(devices.iter().map(|device| (*device, (Incarnation(1), 0))));
        let holder = |(position, device)| Holder { device, position, is_complete: true, member: None };
        let holders = scheme.positions().zip(devices.iter().copied()).map(holder).collect();
        self.pgs.get_mut(&pg).expect("just made").config.coding = Some(Arc::new(Coding { scheme, holders }));
    }

    pub(crate) fn set_min_in_sync(&mut self, minimum: u32) {
        self.pgs.values_mut().for_each(|placement| placement.config.min_in_sync = minimum);
    }

    /// Returns a PG's holders, without their incarnations. A move's target is an extra one, the last.
    pub(crate) fn holders(&self, pg: PgId) -> &[Holder] {
        self.config(pg).coding.as_ref().map_or(&[], |coding| &coding.holders)
    }

    /// Returns a coded PG's holders as the map shows them.
    pub(crate) fn coding(&self, pg: PgId) -> Option<Arc<Coding>> {
        let scheme = self.config(pg).coding.as_ref()?.scheme;
        let holders = self.holders(pg).iter().map(|holder| Holder { member: self.alive(holder.device), ..*holder });
        Some(Arc::new(Coding { scheme, holders: holders.collect() }))
    }

    /// Returns a number that changes with each new epoch.
    pub(crate) fn epochs(&self) -> u64 {
        self.pgs.values().map(|placement| placement.config.epoch.0).sum()
    }

    /// Accepts only the incarnation that was audited (E2). The source of a move leaves with that (E12).
    pub(super) fn complete_holder(&mut self, pg: PgId, member: Member) -> bool {
        let mut holders = self.holders(pg).to_vec();
        let at = holders.iter().position(|holder| holder.device == member.device && !holder.is_complete);
        let Some(at) = at.filter(|_| self.is_alive(member)) else { return false };
        holders[at].is_complete = true;
        if self.shard_move_target(pg) == Some(member.device) {
            holders.swap_remove(holders[at].position.index());
        }
        self.set_holders(pg, holders);
        true
    }

    pub(crate) fn mark_incomplete(&mut self, pg: PgId, device: DeviceId) -> bool {
        let mut holders = self.holders(pg).to_vec();
        let Some(holder) = holders.iter_mut().find(|holder| holder.device == device) else { return false };
        holder.is_complete = false;
        self.set_holders(pg, holders);
        true
    }

    /// Starts moving the shards of `from` to a device that holds none, unless a move is in progress.
    pub(crate) fn move_holder(&mut self, pg: PgId, from: Holder, to: DeviceId) {
        if self.may_receive(pg, to) {
            let target = Holder { device: to, is_complete: false, ..from };
            self.set_holders(pg, self.holders(pg).iter().copied().chain([target]).collect());
        }
    }

    /// Gives the position of a holder that is down to another device, if k others are complete and in service (E12).
    pub(crate) fn replace_holder(&mut self, pg: PgId, down: Holder, to: DeviceId) {
        let mut holders = self.holders(pg).to_vec();
        let serving = holders.iter().filter(|holder| holder.is_complete && self.alive(holder.device).is_some());
        let has_enough = self.coding(pg).is_some_and(|coding| serving.count() >= coding.scheme.data_shards());
        if self.alive(down.device).is_none() && has_enough && self.may_receive(pg, to) {
            holders[down.position.index()] = Holder { device: to, is_complete: false, ..down };
            self.set_holders(pg, holders);
        }
    }

    pub(crate) fn cancel_shard_move_to_down(&mut self, pg: PgId) {
        if let Some(target) = self.shard_move_target(pg).filter(|target| self.alive(*target).is_none()) {
            self.set_holders(pg, self.holders(pg).iter().copied().filter(|holder| holder.device != target).collect());
        }
    }

    fn shard_move_target(&self, pg: PgId) -> Option<DeviceId> {
        let coding = self.config(pg).coding.as_ref()?;
        coding.holders.get(coding.scheme.total_shards()).map(|target| target.device)
    }

    fn may_receive(&self, pg: PgId, device: DeviceId) -> bool {
        let is_free = self.holders(pg).iter().all(|holder| holder.device != device);
        is_free && self.alive(device).is_some() && self.shard_move_target(pg).is_none()
    }

    fn set_holders(&mut self, pg: PgId, holders: Vec<Holder>) {
        let config = &mut self.pgs.get_mut(&pg).expect("known PG").config;
        let scheme = config.coding.as_ref().expect("a coded PG").scheme;
        config.epoch = config.epoch.next();
        config.coding = Some(Arc::new(Coding { scheme, holders }));
    }
}
