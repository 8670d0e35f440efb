//! Faults of holders, and the MDM's moves of them. No random fault leaves a stripe with fewer than k good shards, so
//! any loss is a bug.

use pflex_erasure::PositionSet;
use pflex_proto::ids::{DeviceId, Incarnation};

use super::{
    super::world::{Item, MS, World},
    shards::{Defect, shard_stack_of},
};
use crate::{
    Event,
    erasure::{CodedEvent, StripeKey},
};

impl World {
    /// Injects a fault or starts a move now and then. Called on each round of the MDM.
    pub(crate) fn disturb_holders(&mut self) {
        let Some(pool) = &mut self.coded else { return };
        if !self.faulty {
            return;
        }
        let devices: Vec<DeviceId> = self.nodes.keys().copied().collect();
        let pgs = self.mdm.pgs();
        let device = *pool.rng.pick(&devices);
        let pg = *pool.rng.pick(&pgs);
        self.mdm.cancel_shard_move_to_down(pg);
        let holder = *pool.rng.pick(self.mdm.holders(pg));
        let spare = devices.iter().copied().find(|device| self.mdm.holders(pg).iter().all(|it| it.device != *device));
        let keys: Vec<StripeKey> = pool.holders[&device].shards.keys().copied().collect();
        let key = (!keys.is_empty()).then(|| *pool.rng.pick(&keys));
        let kind = pool.rng.below(200);
        let choice = pool.rng.below(4);
        let down = pool.rng.between(20, 2000) * MS;
        match (kind, key, spare) {
            (0..3, _, Some(spare)) => self.mdm.move_holder(pg, holder, spare),
            (3..60, _, Some(spare)) if self.may_destroy(holder.device, |key| self.layout.pg_of(key.chunk) == pg) => {
                self.mdm.replace_holder(pg, holder, spare);
            }
            (60..90, Some(key), _) if self.may_destroy(device, |other| other == key) => {
                let wrong = if self.pool().has_short_checksums { Defect::Unreadable } else { Defect::Wrong };
                self.spoil(device, key, [None, Some(Defect::Unreadable), Some(wrong)][choice as usize % 3]);
            }
            (90..92, Some(key), _) => {
                let is_in_stack = |other: StripeKey| shard_stack_of(other.chunk) == shard_stack_of(key.chunk);
                if self.may_destroy(device, is_in_stack) {
                    self.pool_mut()
                        .destroyed
                        .extend(keys.into_iter().filter(|it| is_in_stack(*it)).map(|it| (device, it)));
                    self.holder_mut(device).damaged_stacks.insert(shard_stack_of(key.chunk));
                }
            }
            (92..94, ..) if self.nodes[&device].up && self.may_destroy(device, |_| true) => {
                self.wipe(device, down, choice < 2);
            }
            // Up to 2 free blocks are the seal reserve.
            (94..98, ..) => {
                let holder = self.holder_mut(device);
                holder.capacity = Some(holder.used() + choice);
            }
            (98..118, ..) => self.pool_mut().holders.values_mut().for_each(|holder| holder.capacity = None),
            (118..130, ..) => {
                if let Some(primary) = self.mdm.config(pg).primary.filter(|it| self.nodes[it].pgs.contains_key(&pg)) {
                    let audit = CodedEvent::Audit { verify: choice < 2 };
                    self.node_after(0, primary, Item::Pg(pg, Event::Coded(Box::new(audit))));
                }
            }
            _ => {}
        }
    }

    /// Returns whether each of these shards of a device has k good ones at other positions.
    fn may_destroy(&self, device: DeviceId, is_chosen: impl Fn(StripeKey) -> bool) -> bool {
        let pool = self.pool();
        pool.holders[&device].shards.iter().filter(|(key, _)| is_chosen(**key)).all(|(&key, shard)| {
            let holders = self.mdm.holders(self.layout.pg_of(key.chunk));
            let is_good = |device| pool.holders[&device].has_good(key, self.now);
            // A move may be cancelled, so its target does not count.
            let lasting = holders.iter().take(pool.scheme.total_shards());
            let mut good: PositionSet = lasting.filter(|it| is_good(it.device)).map(|it| it.position).collect();
            good.remove(shard.position);
            // A move's source may leave although the target's shard was destroyed.
            for holder in holders.iter().filter(|it| !is_good(it.device) && pool.destroyed.contains(&(it.device, key)))
            {
                good.remove(holder.position);
            }
            good.len() >= pool.scheme.data_shards()
        })
    }

    /// Gives a shard a defect, or without one removes it.
    pub(super) fn spoil(&mut self, device: DeviceId, key: StripeKey, defect: Option<Defect>) {
        self.pool_mut().destroyed.insert((device, key));
        let shards = &mut self.holder_mut(device).shards;
        if defect.is_none() {
            shards.remove(&key);
        } else if let Some(shard) = shards.get_mut(&key) {
            shard.defect = defect;
        }
    }

    /// Restarts a device without its shards: as a reset that the MDM learns of, or as a rollback that it does not.
    pub(super) fn wipe(&mut self, device: DeviceId, back_after: u64, is_reset: bool) {
        let holder = self.holder_mut(device);
        holder.damaged_stacks.clear();
        let keys = std::mem::take(&mut holder.shards).into_keys();
        self.pool_mut().destroyed.extend(keys.map(|key| (device, key)));
        if is_reset {
            self.pool_mut().resetting.insert(device);
        }
        self.crash(device, back_after);
    }

    /// A holder that was reset is incomplete (E13). From then on nothing excuses a missing shard.
    pub(crate) fn register_reset_holder(&mut self, device: DeviceId, incarnation: Incarnation) {
        let is_current = self.nodes[&device].up && self.nodes[&device].incarnation == incarnation;
        let Some(pool) = self.coded.as_mut().filter(|_| is_current) else { return };
        if pool.resetting.remove(&device) {
            pool.destroyed.retain(|(holder, _)| *holder != device);
            for pg in self.mdm.pgs() {
                self.mdm.mark_incomplete(pg, device);
            }
        }
    }

    /// A crash loses the shards that are not durable, or some of them, and the unanswered requests.
    pub(crate) fn crash_holder(&mut self, device: DeviceId) {
        let (now, Some(pool)) = (self.now, &mut self.coded) else { return };
        let holder = pool.holders.get_mut(&device).expect("known node");
        holder.shards.retain(|_, shard| shard.durable_at <= now || pool.rng.percent(50));
        holder.shards.values_mut().for_each(|shard| shard.durable_at = shard.durable_at.min(now));
        pool.open.iter_mut().filter(|((of, _), _)| *of == device).for_each(|(_, open)| open.is_abandoned = true);
        // The replicas' rows may be in any state between the durable and the applied one.
        pool.checked_epochs = 0;
    }
}
