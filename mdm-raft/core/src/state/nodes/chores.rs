//! Queries about chores and the cluster's upgrade.

use pflex_proto::ids::{ProcessId, SdcId, SdsId};

use crate::state::{
    Tag, feature,
    model::{Chore, ChoreKind, Component, DaemonId, Kind, NodeRecord, Upgrade, UpgradeState},
};

impl DaemonId {
    /// Returns whether the daemon is of this kind.
    pub fn is(self, kind: Kind) -> bool {
        self.kind == kind.code()
    }

    /// Sorts the daemons of a removal. The MDM goes last, because its certificate may be the caller's.
    pub fn removal_order(self) -> (Option<usize>, u64) {
        ([Kind::Sds, Kind::Sdc, Kind::Mgmt, Kind::Mdm].iter().position(|kind| self.is(*kind)), self.id)
    }
}

impl feature::Nodes {
    /// Returns the rows of all nodes.
    pub fn records(&self) -> impl Iterator<Item = &NodeRecord> {
        self.node_records.values()
    }

    /// Returns the chores, each with the key of its node's row.
    pub fn with_chores(&self) -> impl Iterator<Item = (u64, &Chore)> {
        self.node_records.tagged(Tag::InChore).filter_map(|row| Some((row.id, row.chore.as_ref()?)))
    }

    /// Returns the newest upgrade.
    pub fn upgrade(&self) -> Option<&Upgrade> {
        self.upgrades.get(0)
    }

    /// Returns the upgrade that the leader is to continue.
    pub fn running_upgrade(&self) -> Option<&Upgrade> {
        self.upgrade().filter(|upgrade| upgrade.state() == UpgradeState::Running)
    }

    /// Returns whether it is the turn of this process to restart.
    pub fn is_to_restart(&self, process: ProcessId) -> bool {
        self.with_chores().any(|(_, it)| it.kind() == ChoreKind::Restart && it.process_id == process.as_bytes())
    }

    /// Says why the data could not do without one more server as well as usual; `None` if it could.
    pub fn describe_degradation(&self) -> Option<String> {
        self.all_pools().find_map(|pool| {
            let usage = self.usage_of(pool);
            if usage.degraded + usage.unavailable > 0 {
                return Some(format!("pool {} is degraded", pool.name));
            }
            let is_crowded = self.rebuild().colocated_in(pool.id).next().is_some();
            is_crowded.then(|| format!("replicas of pool {} share a server or fault set", pool.name))
        })
    }

    /// Returns the name of a daemon that still exists. That of an MDM exists in any case.
    pub fn name_of(&self, daemon: DaemonId) -> Option<String> {
        let id = daemon.id as u32;
        match Kind::from_code(daemon.kind)? {
            Kind::Sds => self.sds(SdsId(id)).map(|sds| sds.name.clone()),
            Kind::Sdc => self.sdc(SdcId(id)).map(|sdc| sdc.name.clone()),
            Kind::Mdm => Some(format!("mdm{}", daemon.id)),
            Kind::Mgmt => self.control_daemons.get(Component { kind: Kind::Mgmt, id }).map(|row| row.name.clone()),
        }
    }

    /// Returns a daemon as messages call it, like `server node1`.
    pub fn label_of(&self, daemon: DaemonId) -> String {
        let name = self.name_of(daemon).unwrap_or_else(|| format!("#{}", daemon.id));
        match Kind::from_code(daemon.kind) {
            Some(Kind::Sds) => format!("server {name}"),
            Some(Kind::Sdc) => format!("client {name}"),
            Some(Kind::Mgmt) => format!("console {name}"),
            Some(Kind::Mdm) | None => name,
        }
    }

    pub(in crate::state) fn chore_of(&self, node: u64) -> Option<&Chore> {
        self.node_records.get(node)?.chore.as_ref()
    }
}
