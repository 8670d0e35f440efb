//! A healthy release named `r`, which the operator's tests then damage.

use std::time::Duration;

use pflex_proto::{
    health::{Code, Severity},
    pb::{Addresses, ClusterMember, ClusterStatus, Component, ComponentKind, Reason},
};
use serde_json::json;

use super::{
    objects::{COMPONENT_LABEL, Pod, REVISION_LABEL, Role},
    view::{ACTIVE, View, pod_of},
};

/// A ready pod of the revision `old`, which has long been running.
pub(super) fn pod(role: Role, number: u32) -> Pod {
    let name = format!("r-{}-{number}", role.as_str());
    let running = |name: &str| json!({"name": name, "containerID": "first", "ready": true, "state": {"running": {}}});
    let pod = json!({
        "metadata": {"name": name, "uid": name, "labels": {COMPONENT_LABEL: role.as_str(), REVISION_LABEL: "old"}},
        "spec": {"nodeName": format!("node{number}")},
        "status": {
            "conditions": [{"type": "Ready", "status": "True"}],
            "initContainerStatuses": [{"name": "join", "state": {"terminated": {"exitCode": 0}}}],
            "containerStatuses": [running(role.as_str()), running("operator")],
        },
    });
    Pod { seen_for: Duration::from_secs(3_600), ..serde_json::from_value(pod).unwrap() }
}

/// Three MDMs, of which the first leads, and three servers. Ids are one above the pods' numbers.
pub(super) fn healthy() -> View {
    let set = |name: &str| {
        let set = json!({"metadata": {"name": name}, "spec": {"replicas": 3}, "status": {"updateRevision": "old"}});
        serde_json::from_value(set).unwrap()
    };
    let member = |number: u64| ClusterMember {
        id: number + 1,
        addresses: Some(Addresses { api: format!("r-mdm-{number}.r-mdm.n.svc:8001"), ..Addresses::default() }),
        role: "follower".into(),
        state: "up".into(),
        lag: 0,
        ..ClusterMember::default()
    };
    let server = |number: u32| Component {
        kind: ComponentKind::Sds.into(),
        id: number + 1,
        name: format!("r-sds-{number}"),
        status: ACTIVE.into(),
        registrations: 1,
        heard_ms_ago: Some(500),
        ..Component::default()
    };
    let members = (0..3).map(member).collect();
    let components = (0..3).map(server).collect();
    View {
        pods: [Role::Mdm, Role::Sds].into_iter().flat_map(|role| (0..3).map(move |number| pod(role, number))).collect(),
        mdms: set("r-mdm"),
        servers: set("r-sds"),
        status: ClusterStatus { leader: 1, members, components, ..ClusterStatus::default() },
        ..View::default()
    }
}

impl View {
    pub(super) fn pod_mut(&mut self, name: &str) -> &mut Pod {
        self.pods.iter_mut().find(|pod| pod.name() == name).unwrap()
    }

    /// Reports what follows the move of a disk to another server. All placement groups stay whole.
    pub(super) fn colocate_shards(&mut self) {
        let finding = Reason::new(Code::ReplicasColocated, Severity::Warning, "pool ec".into(), String::new());
        self.status.add_reasons([finding]);
    }

    /// Stops a pod's daemon, as both the kubelet and the cluster see it.
    pub(super) fn stop(&mut self, name: &str) {
        self.pod_mut(name).status = Default::default();
        for member in self.status.members.iter_mut().filter(|member| pod_of(member) == name) {
            member.state = "unreachable".into();
        }
        for server in self.status.components.iter_mut().filter(|server| server.name == name) {
            server.status = "DOWN".into();
        }
    }
}

impl Pod {
    pub(super) fn terminate(&mut self) {
        self.metadata.deletion_timestamp = Some("now".into());
    }
}
