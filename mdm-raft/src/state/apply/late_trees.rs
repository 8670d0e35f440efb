//! Trees that are reported after the recovery has ended, by servers that were given up and return after all (L13).
//!
//! A pool is *dormant* while it waits for such servers and none of its valid copies is back. Nothing of it has been read or written
//! since the restore, so reports can still replace its trees. They do in the command that brings the first copy back.
//!
//! **Invariant:** the trees of a dormant pool get no new volumes, cuts or moves, which the reports would not have.

use std::collections::BTreeSet;

use pflex_proto::{
    ids::{Member, PoolId},
    tree::Counts,
};

use super::{Refusal, trees::decode_known_tree};
use crate::{
    command::{ErrorCode, proto},
    state::{
        State,
        model::{Pg, Volume},
    },
};

impl State {
    /// See the module.
    pub(in crate::state) fn is_dormant(&self, pool: PoolId) -> bool {
        self.pgs_of(pool).next().is_some()
            && self.pgs_of(pool).all(|pg| self.is_unserved(pg))
            && self.devices.values().any(|device| device.awaited && device.pool == Some(pool))
    }

    /// Whether a placement group has had no primary since the restore, and none of its in-sync replicas is back.
    pub(super) fn is_unserved(&self, pg: &Pg) -> bool {
        let is_back = |member: &Member| {
            self.devices.get(member.device).is_some_and(|it| !it.awaited && it.incarnation == member.incarnation)
        };
        self.group_reports.get(pg.id).is_some_and(|row| row.base.is_some()) && !pg.complete().iter().any(is_back)
    }

    pub(super) fn dormant_pools(&self) -> BTreeSet<PoolId> {
        self.pools.keys().filter(|pool| self.is_dormant(*pool)).collect()
    }

    /// Refuses a new layer in a dormant pool.
    pub(super) fn not_dormant(&self, pool: PoolId) -> Result<(), Refusal> {
        let Some(pool) = self.pools.get(pool).filter(|pool| self.is_dormant(pool.id)) else { return Ok(()) };
        let what = "no server with its data has returned since the restore; start one first";
        Err(Refusal::new(ErrorCode::Precondition, format!("pool {}", pool.name), what))
    }

    /// At the end of each apply: adopts the reported trees of the pools that are no longer dormant.
    pub(super) fn adopt_late_trees(&mut self) {
        if self.known_trees.is_empty() || self.is_recovering() {
            return;
        }
        if self.devices.changes().next().is_none() && self.pgs.changes().next().is_none() {
            return;
        }
        let reported: BTreeSet<PoolId> = self.known_trees.values().map(|known| known.tree.pool).collect();
        let dormant = self.dormant_pools();
        let adopted = self.adopt_trees(&(&reported - &dormant), &(&reported | &dormant));
        self.raise_heads(&adopted);
        self.forget_known_trees();
    }

    /// At the end of each apply: a pool that has been served never becomes dormant again, whatever it loses later. In a cluster that
    /// a release without catalogs has restored, pools without trees keep their rows, as they do on members of that release.
    pub(super) fn forget_reports_of_served_groups(&mut self) {
        if self.group_reports.is_empty()
            || (self.pgs.changes().next().is_none() && self.trees.changes().next().is_none())
        {
            return;
        }
        let layered: BTreeSet<PoolId> = self.trees.values().map(|tree| tree.pool).collect();
        let groups = self.group_reports.keys().filter_map(|id| self.pgs.get(id));
        let all = self.catalog_recovery().is_some();
        let served = groups.filter(|pg| pg.config.primary.is_some() && (all || layered.contains(&pg.id.pool)));
        for id in served.map(|pg| pg.id).collect::<Vec<_>>() {
            self.group_reports.remove(id);
        }
    }

    /// Reports stay only for dormant pools, so that an older one that comes later does not win.
    pub(super) fn forget_known_trees(&mut self) {
        let dormant = self.dormant_pools();
        let done = self.known_trees.values().filter(|known| !dormant.contains(&known.tree.pool));
        for id in done.map(|known| known.tree.id).collect::<Vec<_>>() {
            self.known_trees.remove(id);
        }
    }

    /// The volumes that wrote a layer which this report tells of too late: their pool is in use again without it.
    pub(super) fn reported_too_late(&self, report: &proto::ReportGroups) -> Vec<String> {
        if self.is_recovering() {
            return Vec::new();
        }
        let dormant = self.dormant_pools();
        let reported = report.trees.iter().filter_map(|bytes| decode_known_tree(bytes).ok());
        let lacks = |then: Volume| {
            let now = self.volumes.get(then.id).filter(|now| !dormant.contains(&now.pool))?;
            let tree = self.trees.get(now.vtree);
            tree.is_none_or(|tree| tree.layers.counts(then.head) == Counts::Newer).then(|| now.name.clone())
        };
        reported.flat_map(|known| known.volumes).filter_map(lacks).collect()
    }
}
