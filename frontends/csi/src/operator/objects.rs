//! The fields of Kubernetes objects that the operator reads.

use std::{collections::BTreeMap, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use pflex_proto::pb::ComponentKind;
use serde::Deserialize;

pub(super) const COMPONENT_LABEL: &str = "app.kubernetes.io/component";
pub(super) const REVISION_LABEL: &str = "controller-revision-hash";

pflex_proto::spelled! {
    /// A kind of pod that joins the cluster. Its word is the value of the component label, and the last part of the
    /// names of the role's objects.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub(super) enum Role {
        Mdm = "mdm",
        Sds = "sds",
        /// A client that serves NBD, in a StatefulSet.
        Sdc = "sdc",
        Mgmt = "mgmt",
        /// The client of a node, in a DaemonSet.
        Client = "client",
    }
}

impl Role {
    pub(super) const fn kind(self) -> ComponentKind {
        match self {
            Self::Mdm => ComponentKind::Mdm,
            Self::Sds => ComponentKind::Sds,
            Self::Sdc | Self::Client => ComponentKind::Sdc,
            Self::Mgmt => ComponentKind::Mgmt,
        }
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Metadata {
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) resource_version: String,
    pub(super) generation: u64,
    pub(super) deletion_timestamp: Option<String>,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) annotations: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Node {
    pub(super) metadata: Metadata,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Pod {
    pub(super) metadata: Metadata,
    pub(super) spec: PodSpec,
    pub(super) status: PodStatus,
    /// For how long this operator has seen the pod in its current [`incarnation`](Self::incarnation). It is measured on
    /// one clock, unlike the times in the pod's status.
    #[serde(skip)]
    pub(super) seen_for: Duration,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PodSpec {
    pub(super) node_name: String,
    pub(super) readiness_gates: Vec<ReadinessGate>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ReadinessGate {
    pub(super) condition_type: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PodStatus {
    pub(super) phase: String,
    pub(super) conditions: Vec<Condition>,
    pub(super) init_container_statuses: Vec<Container>,
    pub(super) container_statuses: Vec<Container>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Condition {
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) status: String,
    pub(super) message: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Container {
    pub(super) name: String,
    #[serde(rename = "containerID")]
    pub(super) id: String,
    pub(super) ready: bool,
    pub(super) state: ContainerState,
    pub(super) last_state: ContainerState,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct ContainerState {
    pub(super) running: Option<Running>,
    pub(super) terminated: Option<Terminated>,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct Running {}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Terminated {
    pub(super) exit_code: i32,
}

impl Pod {
    pub(super) fn name(&self) -> &str {
        &self.metadata.name
    }

    pub(super) fn role(&self) -> Option<Role> {
        let label = self.metadata.labels.get(COMPONENT_LABEL)?;
        Role::from_word(label)
    }

    pub(super) const fn is_terminating(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }

    pub(super) fn condition(&self, kind: &str) -> Option<&Condition> {
        self.status.conditions.iter().find(|condition| condition.kind == kind)
    }

    pub(super) fn is_ready(&self) -> bool {
        !self.is_terminating() && self.condition("Ready").is_some_and(|ready| ready.status == "True")
    }

    pub(super) fn running(&self, container: &str) -> Option<&Container> {
        self.status.container_statuses.iter().find(|one| one.name == container && one.state.running.is_some())
    }

    /// The container of an MDM or server, if it is running.
    pub(super) fn daemon(&self) -> Option<&Container> {
        self.running(self.role()?.as_str())
    }

    /// Whether the init container `join` is running, or has failed and will run again.
    pub(super) fn is_joining(&self) -> bool {
        let is_unfinished = |join: &Container| {
            let last_exit = join.state.terminated.as_ref().or(join.last_state.terminated.as_ref());
            join.state.running.is_some() || last_exit.is_some_and(|exit| exit.exit_code != 0)
        };
        !self.is_terminating() && self.status.phase != "Failed" && self.join_container().is_some_and(is_unfinished)
    }

    pub(super) fn has_joined(&self) -> bool {
        self.join_container().and_then(|join| join.state.terminated.as_ref()).is_some_and(|exit| exit.exit_code == 0)
    }

    /// A value that changes when the pod is recreated, starts or stops joining, or gets a new daemon process.
    pub(super) fn incarnation(&self) -> String {
        let daemon = self.daemon().map_or("", |daemon| daemon.id.as_str());
        format!("{} {} {daemon}", self.metadata.uid, self.is_joining())
    }

    fn join_container(&self) -> Option<&Container> {
        self.status.init_container_statuses.iter().find(|container| container.name == "join")
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct StatefulSet {
    pub(super) metadata: Metadata,
    pub(super) spec: StatefulSetSpec,
    pub(super) status: StatefulSetStatus,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct StatefulSetSpec {
    pub(super) replicas: u32,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct StatefulSetStatus {
    pub(super) observed_generation: u64,
    pub(super) update_revision: String,
}

impl StatefulSet {
    /// The names of the pods that should exist, in the order of their numbers.
    pub(super) fn pod_names(&self) -> impl DoubleEndedIterator<Item = String> {
        (0..self.spec.replicas).map(|number| format!("{}-{number}", self.metadata.name))
    }
}

/// Has no `Debug`, so that it cannot be logged.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Secret {
    pub(super) metadata: Metadata,
    /// The values are in Base64.
    pub(super) data: BTreeMap<String, String>,
}

impl Secret {
    pub(super) fn text(&self, entry: &str) -> Option<String> {
        String::from_utf8(STANDARD.decode(self.data.get(entry)?).ok()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_pod_is_joining_while_its_init_container_runs_or_keeps_failing() {
        let states = |state: Value, last: Value| {
            let join = json!({"name": "join", "state": state, "lastState": last});
            let pod: Pod = serde_json::from_value(json!({"status": {"initContainerStatuses": [join]}})).unwrap();
            (pod.is_joining(), pod.has_joined())
        };
        let exit = |code: i32| json!({"terminated": {"exitCode": code}});
        let waiting = || json!({"waiting": {"reason": "any"}});
        assert_eq!(states(json!({"running": {"startedAt": "2026-01-01T00:00:00Z"}}), json!({})), (true, false));
        assert_eq!(states(exit(1), json!({})), (true, false));
        assert_eq!(states(waiting(), exit(1)), (true, false));
        assert_eq!(states(waiting(), json!({})), (false, false), "the image is being pulled");
        assert_eq!(states(exit(0), exit(1)), (false, true));
    }
}
