//! Volume trees reported after the end of the recovery from a backup, by servers that were declared lost and return
//! later (L13).
//!
//! A pool is *dormant* while it waits for such servers and none of its valid replicas is back. It has served no IO
//! since the restore, so reports can still replace its trees. That happens in the command that brings the first replica
//! back.
//!
//! **Invariant:** the trees of a dormant pool get no new volumes, snapshot barriers or volume moves, which the reports
//! would lack.

use std::collections::BTreeSet;

use pflex_proto::{
    ids::{Member, PoolId},
    layer_tree::LayerResolution,
};

use super::trees::decode_reported_tree;
use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::CommandRejection,
        feature,
        model::{Pg, PgReports, ReportedTree, Volume},
    },
};

impl feature::Recovery {
    /// Returns whether a pool has served no IO since the restore from backup, has no valid replica back, and still
    /// waits for a device.
    pub(in crate::state) fn is_dormant(&self, pool: PoolId) -> bool {
        self.pgs_of(pool).next().is_some()
            && self.pgs_of(pool).all(|pg| self.is_unserved(pg))
            && self.devices.values().any(|device| device.awaited && device.pool == Some(pool))
    }

    /// Whether a placement group has had no primary since the restore from backup, and none of its in-sync replicas is
    /// back.
    pub(in crate::state::apply) fn is_unserved(&self, pg: &Pg) -> bool {
        let is_back = |member: &Member| {
            self.devices.get(member.device).is_some_and(|it| !it.awaited && it.incarnation == member.incarnation)
        };
        self.pg_reports.get(pg.id).is_some_and(|row| row.base.is_some()) && !pg.complete_replicas().iter().any(is_back)
    }

    pub(in crate::state::apply) fn dormant_pools(&self) -> BTreeSet<PoolId> {
        self.pools.keys().filter(|pool| self.is_dormant(*pool)).collect()
    }

    /// Refuses a new volume layer in a pool that has not served IO since a restore and still waits for its servers,
    /// whose reports would lack the layer.
    pub(in crate::state::apply) fn check_not_dormant(&self, pool: PoolId) -> Result<(), CommandRejection> {
        let Some(pool) = self.pools.get(pool).filter(|pool| self.is_dormant(pool.id)) else { return Ok(()) };
        let what = "no server with its data has returned since the restore of the MDM metadata; start one first";
        Err(CommandRejection::new(ErrorCode::Precondition, format!("pool {}", pool.name), what))
    }

    /// Runs at the end of each apply. Adopts the volume trees that devices reported for pools that have just regained
    /// their first replica after a restore.
    pub(in crate::state::apply) fn adopt_late_trees(&mut self) {
        if self.reported_trees.is_empty() || self.is_recovering() {
            return;
        }
        if self.devices.changes().next().is_none() && self.pgs.changes().next().is_none() {
            return;
        }
        let reported: BTreeSet<PoolId> = self.reported_trees.values().map(|known| known.tree.pool).collect();
        let dormant = self.dormant_pools();
        let adopted = self.adopt_trees(&(&reported - &dormant), &(&reported | &dormant));
        self.raise_heads(&adopted);
        self.drop_reported_trees();
    }

    /// Drops the recovery reports of served placement groups at the end of each apply, so that a served pool is never
    /// again treated as waiting for its servers. In a cluster restored by a release without catalogs, pools without
    /// trees keep their reports, as they do on MDMs of that release.
    pub(in crate::state::apply) fn drop_reports_of_served_pgs(&mut self) {
        if self.pg_reports.is_empty() || (self.pgs.changes().next().is_none() && self.trees.changes().next().is_none())
        {
            return;
        }
        let layered: BTreeSet<PoolId> = self.trees.values().map(|tree| tree.pool).collect();
        let groups = self.pg_reports.keys().filter_map(|id| self.pgs.get(id));
        let all = self.catalog_recovery().is_some();
        let served = groups.filter(|pg| pg.config.primary.is_some() && (all || layered.contains(&pg.id.pool)));
        for id in served.map(|pg| pg.id).collect::<Vec<_>>() {
            self.remove::<PgReports>(id);
        }
    }

    /// Drops the volume trees that devices reported after a restore. Pools that still wait for servers keep theirs, so
    /// that an older report that arrives later cannot win.
    pub(in crate::state::apply) fn drop_reported_trees(&mut self) {
        let dormant = self.dormant_pools();
        let done = self.reported_trees.values().filter(|known| !dormant.contains(&known.tree.pool));
        for id in done.map(|known| known.tree.id).collect::<Vec<_>>() {
            self.remove::<ReportedTree>(id);
        }
    }

    /// Returns the volumes for which a device's recovery report has an unknown head layer, although their pool is
    /// already back in use.
    pub(in crate::state::apply) fn reported_too_late(&self, report: &proto::ReportGroups) -> Vec<String> {
        if self.is_recovering() {
            return Vec::new();
        }
        let dormant = self.dormant_pools();
        let reported = report.trees.iter().filter_map(|bytes| decode_reported_tree(bytes).ok());
        let lacks = |then: Volume| {
            let now = self.volumes.get(then.id).filter(|now| !dormant.contains(&now.pool))?;
            let tree = self.trees.get(now.vtree);
            tree.is_none_or(|tree| tree.layers.resolve(then.head) == LayerResolution::Newer).then(|| now.name.clone())
        };
        reported.flat_map(|known| known.volumes).filter_map(lacks).collect()
    }
}
