//! Queries on open snapshot barriers (`Barrier`), and the changes that void an attempt.

use std::collections::BTreeMap;

use pflex_proto::ids::{Member, PgId, PoolId, Revision};

use crate::state::{
    feature,
    model::{Barrier, BarrierId, OpenBarrier, Pg, Volume},
};

impl feature::Snapshots {
    /// Looks up an open snapshot barrier.
    pub fn barrier(&self, id: BarrierId) -> Option<&Barrier> {
        self.barriers.get(id)
    }

    /// Returns all open snapshot barriers, oldest first.
    pub fn all_barriers(&self) -> impl ExactSizeIterator<Item = &Barrier> {
        self.barriers.values()
    }

    /// Returns the state of the snapshot barrier that a volume is part of, if any.
    pub fn open_barrier_of(&self, volume: &Volume) -> Option<OpenBarrier> {
        let barrier = self.barriers.get(volume.barrier?)?;
        Some(OpenBarrier {
            id: barrier.id,
            attempt: barrier.attempt,
            from: barrier.closed_layer(volume.id)?,
            void: barrier.void.is_some(),
            purpose: barrier.purpose,
        })
    }

    /// Returns whether a snapshot barrier attempt is running that a primary change in this pool would void. Primaries
    /// may move between attempts and while an attempt is void.
    pub fn has_running_barrier(&self, pool: PoolId) -> bool {
        let attempts = self.barriers.values().filter(|barrier| barrier.void.is_none());
        attempts.flat_map(|barrier| &barrier.volumes).any(|one| self.pgs().pool_of(one.volume) == Some(pool))
    }

    /// Updates snapshot barriers, volume moves and volume trees to match the changes of the current command.
    pub(in crate::state) fn update_barriers(&mut self, revision: Revision) {
        self.volumes_mut().follow_background_flattens();
        self.volumes_mut().drop_damaged_moves();
        self.void_attempts();
        self.release_unreferenced_layers(revision);
    }

    /// Voids the snapshot barrier attempts whose pools had a primary change (layer rule L4). A new or restarted primary
    /// has not paused writes. It learns of its role from the same command that voids the attempt, so none of its writes
    /// can reach the snapshot.
    fn void_attempts(&mut self) {
        if self.barriers.is_empty() {
            return;
        }
        let mut why: BTreeMap<PoolId, String> = BTreeMap::new();
        for (id, before, now) in self.pgs.changes() {
            if let Some(what) = describe_primary_change(id, before, now) {
                why.entry(id.pool).or_insert(what);
            }
        }
        if why.is_empty() {
            return;
        }
        let hit = |barrier: &Barrier| {
            let pools = barrier.volumes.iter().filter_map(|one| self.pgs().pool_of(one.volume));
            pools.into_iter().find_map(|pool| why.get(&pool)).map(|why| (barrier.id, why.clone()))
        };
        let void: Vec<_> = self.barriers.values().filter(|barrier| barrier.void.is_none()).filter_map(hit).collect();
        for (id, why) in void {
            self.update::<Barrier>(id, |barrier| barrier.void = Some(why));
        }
    }
}

/// Returns the primary of a placement group, with its incarnation.
pub(crate) fn primary_member(pg: &Pg) -> Option<Member> {
    pg.config.primary.and_then(|device| pg.config.member(device)).copied()
}

/// Describes a change of a placement group's primary, which may leave writes unpaused. Returns `None` if only
/// secondaries joined, left or moved.
pub(crate) fn describe_primary_change(id: PgId, before: Option<&Pg>, now: Option<&Pg>) -> Option<String> {
    let Some(before) = before else {
        return Some(format!("placement group {id} was created by a PG split"));
    };
    match (primary_member(before), now.and_then(primary_member)) {
        (was, is) if was == is => None,
        (_, None) => Some(format!("placement group {id} has no primary any more")),
        (_, Some(is)) => Some(format!("the primary of placement group {id} changed to {is}")),
    }
}
