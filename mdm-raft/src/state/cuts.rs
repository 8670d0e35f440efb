//! Queries on open snapshot barriers (`Cut`), and the changes that void an attempt.

use std::collections::BTreeMap;

use pflex_proto::ids::{Member, PgId, PoolId, Revision};

use super::{
    State,
    model::{Cut, CutId, OpenCut, Pg, Volume},
};

impl State {
    /// Looks up an open barrier.
    pub fn cut(&self, id: CutId) -> Option<&Cut> {
        self.cuts.get(id)
    }

    /// Returns all open barriers, oldest first.
    pub fn all_cuts(&self) -> impl ExactSizeIterator<Item = &Cut> {
        self.cuts.values()
    }

    /// Returns the state of the barrier that a volume is part of, if any.
    pub fn open_cut_of(&self, volume: &Volume) -> Option<OpenCut> {
        let cut = self.cuts.get(volume.cut?)?;
        Some(OpenCut {
            id: cut.id,
            attempt: cut.attempt,
            from: cut.closes(volume.id)?,
            void: cut.void.is_some(),
            purpose: cut.purpose,
        })
    }

    /// Returns whether a barrier attempt is running that a primary change in this pool would void. Primaries may move
    /// between attempts and while an attempt is void.
    pub fn is_cutting(&self, pool: PoolId) -> bool {
        let attempts = self.cuts.values().filter(|cut| cut.void.is_none());
        attempts.flat_map(|cut| &cut.volumes).any(|one| self.pool_of(one.volume) == Some(pool))
    }

    /// Updates barriers, migrations and volume trees to match the changes of the current command.
    pub(super) fn follow_cuts(&mut self, revision: Revision) {
        self.drop_damaged_moves();
        self.void_attempts();
        self.settle_trees(revision);
    }

    /// Voids attempts whose pools had a primary change (L4). A new or restarted primary has not paused writes. It
    /// learns of its role from the same command that voids the attempt, so none of its writes can reach the snapshot.
    fn void_attempts(&mut self) {
        if self.cuts.is_empty() {
            return;
        }
        let mut why: BTreeMap<PoolId, String> = BTreeMap::new();
        for (id, before, now) in self.pgs.changes() {
            if let Some(what) = lead_changed(id, before, now) {
                why.entry(id.pool).or_insert(what);
            }
        }
        if why.is_empty() {
            return;
        }
        let hit = |cut: &Cut| {
            let pools = cut.volumes.iter().filter_map(|one| self.pool_of(one.volume));
            pools.into_iter().find_map(|pool| why.get(&pool)).map(|why| (cut.id, why.clone()))
        };
        let void: Vec<_> = self.cuts.values().filter(|cut| cut.void.is_none()).filter_map(hit).collect();
        for (id, why) in void {
            self.cuts.update(id, |cut| cut.void = Some(why));
        }
    }
}

/// Returns the primary of a placement group, with its incarnation.
pub(super) fn lead(pg: &Pg) -> Option<Member> {
    pg.config.primary.and_then(|device| pg.config.member(device)).copied()
}

/// Describes a change of a placement group's primary, which may leave writes unpaused. Returns `None` if only
/// secondaries joined, left or moved.
pub(super) fn lead_changed(id: PgId, before: Option<&Pg>, now: Option<&Pg>) -> Option<String> {
    let Some(before) = before else {
        return Some(format!("placement group {id} was created by a PG split"));
    };
    match (lead(before), now.and_then(lead)) {
        (was, is) if was == is => None,
        (_, None) => Some(format!("placement group {id} has no primary any more")),
        (_, Some(is)) => Some(format!("the primary of placement group {id} changed to {is}")),
    }
}
