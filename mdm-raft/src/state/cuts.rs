//! Open cuts: which there are, and what ends an attempt.

use std::collections::BTreeMap;

use pflex_proto::ids::{Member, PgId, PoolId, Revision};

use super::{
    State,
    model::{Cut, CutId, OpenCut, Pg, Volume},
};

impl State {
    /// A cut that is open.
    pub fn cut(&self, id: CutId) -> Option<&Cut> {
        self.cuts.get(id)
    }

    /// All of these, the oldest first.
    pub fn all_cuts(&self) -> impl ExactSizeIterator<Item = &Cut> {
        self.cuts.values()
    }

    /// How the cut stands that a volume is in.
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

    /// Whether an attempt of a cut is under way that a change of this pool's primaries would end. Between attempts, and
    /// while one is void, leads may move.
    pub fn is_cutting(&self, pool: PoolId) -> bool {
        let attempts = self.cuts.values().filter(|cut| cut.void.is_none());
        attempts.flat_map(|cut| &cut.volumes).any(|one| self.pool_of(one.volume) == Some(pool))
    }

    /// What follows for cuts and trees from what the running command has changed.
    pub(super) fn follow_cuts(&mut self, revision: Revision) {
        self.drop_damaged_moves();
        self.void_attempts();
        self.settle_trees(revision);
    }

    /// L4: a new primary, or an old one in a new life, has not closed its gate. It learns of its lead from the very
    /// command that makes the attempt void, so nothing that it acknowledges can get into what the cut is for.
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

/// Who leads a group, in which life.
pub(super) fn lead(pg: &Pg) -> Option<Member> {
    pg.config.primary.and_then(|device| pg.config.member(device)).copied()
}

/// Says so if a group is led otherwise than before: its gate may be open. Copies that join, leave or move change
/// nothing.
pub(super) fn lead_changed(id: PgId, before: Option<&Pg>, now: Option<&Pg>) -> Option<String> {
    let Some(before) = before else {
        return Some(format!("placement group {id} is new: those of its pool have doubled"));
    };
    match (lead(before), now.and_then(lead)) {
        (was, is) if was == is => None,
        (_, None) => Some(format!("nobody leads placement group {id} any more")),
        (_, Some(is)) => Some(format!("{is} leads placement group {id} now")),
    }
}
