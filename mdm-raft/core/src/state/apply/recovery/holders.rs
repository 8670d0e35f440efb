//! Gives the holders of a coded placement group (PG) their positions again after a restore (safety rule S19).
//!
//! All start incomplete (E13). So a move that was in progress continues, because either side may have the shards.

use std::collections::BTreeSet;

use pflex_erasure::Scheme;
use pflex_proto::ids::{DeviceId, PoolId};

use crate::state::{State, model::KnownConfig, rebuild::moves::ReplicaAssignment};

impl State {
    /// Returns the devices of `known` at their positions. One that the pool does not have is replaced by the target of
    /// its move, else by the device that had the position `before`, else by any other. The list is too short only if
    /// the pool has fewer than k+m devices.
    pub(super) fn holders_as_reported(
        &self,
        pool: PoolId,
        scheme: Scheme,
        known: Option<&KnownConfig>,
        before: &[DeviceId],
    ) -> ReplicaAssignment {
        let (reported, source) = known.map_or((&[][..], None), |known| (known.replicas.as_slice(), known.leaving));
        let mut taken = BTreeSet::new();
        let mut take = |at: usize| {
            let id = *reported.get(at)?;
            (self.devices.get(id)?.pool == Some(pool) && taken.insert(id)).then_some(id)
        };
        let width = scheme.total_shards();
        let mut holders: Vec<Option<DeviceId>> = (0..width).map(&mut take).collect();
        let moving = reported.iter().take(width).position(|id| Some(*id) == source);
        let mut leaving = None;
        if let Some((at, target)) = moving.and_then(|at| Some((at, take(width)?))) {
            leaving = holders[at];
            match leaving {
                Some(_) => holders.push(Some(target)),
                None => holders[at] = Some(target),
            }
        }
        for (at, holder) in holders.iter_mut().enumerate().filter(|(_, holder)| holder.is_none()) {
            *holder = self.substitute_holder(pool, &taken, before.get(at).copied());
            taken.extend(*holder);
        }
        ReplicaAssignment { replicas: holders.into_iter().flatten().collect(), leaving }
    }

    /// Returns a device of the pool that is not `taken`: `former` if possible, or one in a fault domain of its own.
    fn substitute_holder(
        &self,
        pool: PoolId,
        taken: &BTreeSet<DeviceId>,
        former: Option<DeviceId>,
    ) -> Option<DeviceId> {
        let domains: BTreeSet<_> =
            taken.iter().filter_map(|id| self.devices.get(*id)).map(|device| self.fault_domain_of(device)).collect();
        let free = self.devices.values().filter(|device| device.pool == Some(pool) && !taken.contains(&device.id));
        free.min_by_key(|it| (Some(it.id) != former, domains.contains(&self.fault_domain_of(it)), it.awaited))
            .map(|device| device.id)
    }
}
