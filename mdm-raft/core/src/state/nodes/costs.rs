//! What the cluster will no longer survive during or after a chore, as sentences for the operator.

use std::collections::BTreeSet;

use pflex_proto::ids::{DeviceId, SdsId};

use super::Node;
use crate::{
    placement,
    planner::voters::voters_after_removal,
    quorum::{MemberState, Quorum},
    state::{
        feature,
        model::{Kind, Pg, Pool},
    },
};

impl feature::Nodes {
    /// Returns the costs while `node` is stopped, together with all others that are in maintenance.
    pub fn costs_of_turn(&self, quorum: &Quorum, node: &Node) -> Vec<String> {
        let mut costs = Vec::new();
        if quorum.voters().any(|voter| node.runs(voter.id)) {
            let mut after = quorum.clone();
            let stopped = after.members.iter_mut().filter(|it| it.is_in_maintenance || node.runs(it.id));
            stopped.for_each(|member| member.state = MemberState::Unreachable);
            costs.push(describe("the quorum", after.failures_survived()));
        }
        let own = self.devices_on(node);
        for pool in self.all_pools().filter(|pool| pool.used) {
            let affected = self.pgs_of(pool.id).filter(|pg| pg.replicas.iter().any(|id| own.contains(id)));
            let least = affected.map(|pg| self.failures_survived_without(pool, pg, &own)).min();
            costs.extend(least.map(|least| describe(&format!("pool {}", pool.name), least)));
        }
        costs
    }

    /// Returns what is worse once `node` is gone.
    pub fn costs_of_removal(&self, quorum: &Quorum, node: &Node) -> Vec<String> {
        let mut costs = Vec::new();
        if let Some(voter) = quorum.voters().find(|voter| node.runs(voter.id)) {
            let mut voters = voters_after_removal(quorum, voter.id, false);
            voters.retain(|id| !node.runs(*id));
            if voters.len().saturating_sub(1) / 2 < quorum.voters().count().saturating_sub(1) / 2 {
                costs.push(describe("the quorum", quorum.failures_survived_by(&voters)));
            }
        }
        let own = self.devices_on(node);
        for pool in self.all_pools().filter(|pool| pool.used) {
            let mut rest = self.candidates_after_maintenance(pool.id);
            rest.retain(|candidate| !own.contains(&candidate.device));
            let is_affected = own.iter().any(|id| self.device(*id).is_some_and(|it| it.pool == Some(pool.id)));
            if is_affected && placement::fault_domains(&rest) <= pool.width() {
                costs.push(format!("pool {} has no spare server or fault set to rebuild on", pool.name));
            }
        }
        costs
    }

    fn devices_on(&self, node: &Node) -> BTreeSet<DeviceId> {
        node.daemons_of(Kind::Sds).flat_map(|sds| self.devices_of(SdsId(sds.id as u32))).map(|it| it.id).collect()
    }

    /// Returns how many more devices a PG can lose and still be read; `None` if it cannot be read already.
    fn failures_survived_without(&self, pool: &Pool, pg: &Pg, gone: &BTreeSet<DeviceId>) -> Option<usize> {
        let stays = |id: &DeviceId| {
            let device = self.device(*id).filter(|_| !gone.contains(id));
            device.is_some_and(|it| it.alive && !self.topology().is_in_maintenance(it.sds))
        };
        let replicas = pg.config.in_sync.iter().map(|member| member.device).filter(stays).count().checked_sub(1)?;
        let Some(scheme) = pool.erasure else { return Some(replicas) };
        let positions: BTreeSet<_> = pg.complete_holders().filter(stays).map(|id| pg.position_of(id)).collect();
        Some(replicas.min(positions.len().checked_sub(scheme.data_shards())?))
    }
}

fn describe(what: &str, failures: Option<usize>) -> String {
    match failures {
        None => format!("{what} is unavailable"),
        Some(0) => format!("{what} survives no further failure"),
        Some(1) => format!("{what} survives 1 further failure"),
        Some(failures) => format!("{what} survives {failures} further failures"),
    }
}
