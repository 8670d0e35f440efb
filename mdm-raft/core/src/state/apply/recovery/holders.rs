//! Gives the holders of a coded placement group (PG) their positions again after a restore (safety rule S19).
//!
//! All start incomplete (E13). So a move that was in progress continues, because either side may have the shards.
//! For the same reason only the operator can give up a holder that the restored cluster does not know (E12).

use std::collections::BTreeSet;

use pflex_erasure::Scheme;
use pflex_proto::ids::{DeviceId, PoolId};

use crate::{
    command::ErrorCode,
    state::{
        apply::{CommandRejection, listed},
        feature,
        model::KnownConfig,
        rebuild::moves::ReplicaAssignment,
    },
};

impl feature::Recovery {
    /// Returns the holders in the newest configurations that their pools do not have, as `--without` names them.
    pub(super) fn unknown_holders(&self) -> BTreeSet<String> {
        let mut unknown = BTreeSet::new();
        for pg in self.pg_reports.keys().filter(|pg| self.pools.contains(pg.pool)) {
            let newest = self.choice_for(pg).map(|choice| choice.newest).filter(|known| known.erasure.is_some());
            // A pool whose PGs only the reports know takes its devices when it is placed.
            let is_known = |id: &DeviceId| {
                self.devices.get(*id).is_some_and(|it| it.pool == Some(pg.pool) || !self.pgs.contains(pg))
            };
            unknown.extend(newest.into_iter().flat_map(|known| known.replicas).filter(|id| !is_known(id)));
        }
        unknown.iter().map(|id| format!("device:{id}")).collect()
    }

    /// Rejects ending the recovery while holders are `unknown`. Their successors would answer that they lack the
    /// shards, which may make stripes count as lost.
    pub(super) fn check_holders_known(unknown: BTreeSet<String>) -> Result<(), CommandRejection> {
        if unknown.is_empty() {
            return Ok(());
        }
        let unknown = Vec::from_iter(unknown);
        let what = format!(
            "erasure-coded pools have shards on devices that they have not seen since the restore ({}); start their \
             servers, assign them to their pools, or give up their shards with --without {}",
            listed(&unknown),
            unknown.join(" --without ")
        );
        Err(CommandRejection::new(ErrorCode::Precondition, "cluster", what))
    }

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
        let domains: BTreeSet<_> = taken
            .iter()
            .filter_map(|id| self.devices.get(*id))
            .map(|device| self.rebuild().fault_domain_of(device))
            .collect();
        let free = self.devices.values().filter(|device| device.pool == Some(pool) && !taken.contains(&device.id));
        free.min_by_key(|it| (Some(it.id) != former, domains.contains(&self.rebuild().fault_domain_of(it)), it.awaited))
            .map(|device| device.id)
    }
}
