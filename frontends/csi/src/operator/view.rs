//! What one pass of the operator knows, and how pods correspond to the cluster's members and components.

use std::collections::BTreeSet;

use pflex_proto::{
    health::Code,
    pb::{ClusterMember, ClusterStatus, Component, ComponentKind},
};

use super::objects::{Pod, Role, StatefulSet};

/// The status of a component that sends its heartbeats.
pub(super) const ACTIVE: &str = "ACTIVE";

/// The release's pods and the cluster. The cluster is read after the pods, so it is never the older of the two.
#[derive(Clone, Debug, Default)]
pub(super) struct View {
    /// All pods but the nodes' clients. Empty for an external cluster, as are the StatefulSets.
    pub(super) pods: Vec<Pod>,
    pub(super) mdms: StatefulSet,
    pub(super) servers: StatefulSet,
    pub(super) status: ClusterStatus,
    /// The ids of the servers that have, or should have, a replica in a degraded or unavailable placement group.
    pub(super) degraded_servers: BTreeSet<u32>,
}

impl View {
    pub(super) fn pod(&self, name: &str) -> Option<&Pod> {
        self.pods.iter().find(|pod| pod.name() == name)
    }

    pub(super) fn member_in(&self, pod: &Pod) -> Option<&ClusterMember> {
        self.status.members.iter().find(|member| pod_of(member) == pod.name())
    }

    pub(super) fn component(&self, kind: ComponentKind, name: &str) -> Option<&Component> {
        self.status.components.iter().find(|component| component.kind() == kind && component.name == name)
    }

    /// Whether the operator beside MDM `id` is the active one, which is normally the leader's. If the leader's pod has
    /// none, as during the upgrade from a chart without operators, the first running operator by pod name is active.
    pub(super) fn is_active(&self, id: u64) -> bool {
        let has_operator = |member: &&ClusterMember| {
            let runs = self.pod(pod_of(member)).is_some_and(|pod| pod.running("operator").is_some());
            // The status of a pod on a lost node stays as it was.
            member.id == id || (runs && is_up(member))
        };
        let candidates = self.status.members.iter().filter(has_operator);
        let first = candidates.min_by_key(|&member| (member.id != self.status.leader, pod_of(member)));
        first.is_some_and(|member| member.id == id)
    }

    /// Returns why no server may restart, even if all placement groups are whole.
    pub(super) fn server_restart_obstacle(&self) -> Option<&'static str> {
        if self.status.recovering {
            return Some("a restore is unfinished; see `pflex cluster end-recovery`");
        }
        // One restart would take several of them away.
        let is_colocated = self.status.has(Code::ReplicasColocated);
        is_colocated.then_some("replicas or shards share a server or fault set; see `pflex status`")
    }

    /// Whether the cluster has contact with the MDM or server of this pod.
    pub(super) fn is_reachable(&self, pod: &Pod) -> bool {
        if pod.role() == Some(Role::Mdm) {
            return self.member_in(pod).is_some_and(is_up);
        }
        self.component(ComponentKind::Sds, pod.name()).is_some_and(|server| !is_down(server))
    }
}

/// The name of an MDM's pod, which is the first label of its address.
pub(super) fn pod_of(member: &ClusterMember) -> &str {
    api_address(member).split(['.', ':']).next().unwrap_or_default()
}

pub(super) fn api_address(member: &ClusterMember) -> &str {
    member.addresses.as_ref().map_or("", |addresses| addresses.api.as_str())
}

pub(super) fn is_up(member: &ClusterMember) -> bool {
    member.state == "up"
}

/// A stale component is not down: it may still be running.
pub(super) fn is_down(component: &Component) -> bool {
    matches!(component.status.as_str(), "DOWN" | "NEVER-SEEN")
}

#[cfg(test)]
mod tests {
    use super::{super::testing::healthy, *};

    fn active(view: &View) -> Vec<u64> {
        (1..=4).filter(|id| view.is_active(*id)).collect()
    }

    #[test]
    fn only_the_leaders_operator_acts() {
        let mut view = healthy();
        assert_eq!(active(&view), [1]);
        view.status.leader = 3;
        assert_eq!(active(&view), [3]);
    }

    #[test]
    fn the_first_operator_acts_while_the_leader_has_none() {
        let mut view = healthy();
        view.pod_mut("r-mdm-0").status.container_statuses.retain(|container| container.name != "operator");
        assert!(view.is_active(2) && !view.is_active(3));
        view.status.members[1].state = "unreachable".into();
        assert!(view.is_active(3));
    }
}
