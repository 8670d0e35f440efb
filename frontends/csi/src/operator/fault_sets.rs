//! Puts each server and MDM into the fault set that a label of its Kubernetes node names.

use std::collections::{BTreeMap, BTreeSet};

use pflex_admin::{Admin, mdm_read};
use pflex_proto::{
    grpc_error_status::Reason,
    pb::{ComponentKind, ListRequest, NodeDaemon, NodeRow, SetNodeFaultSetRequest},
};

use super::{
    error::{Error, Warnings},
    kubernetes::Kubernetes,
    objects::{Pod, Role},
    view::View,
};
use crate::names::object_name;

/// Returns the changes, each an address and its fault set. `labels` has the label's value for each Kubernetes node.
fn plan<'a>(view: &View, labels: &BTreeMap<&str, String>, rows: &'a [NodeRow]) -> Vec<(&'a str, String)> {
    let change = |pod: &Pod| {
        let wanted = object_name(labels.get(pod.spec.node_name.as_str())?);
        let is_in_pod = |daemon: &NodeDaemon| match daemon.kind() {
            ComponentKind::Sds => daemon.name == pod.name(),
            ComponentKind::Mdm => view.member_in(pod).is_some_and(|member| member.id == daemon.id),
            ComponentKind::Sdc | ComponentKind::Mgmt | ComponentKind::Unspecified => false,
        };
        let row = rows.iter().find(|row| row.daemons.iter().any(is_in_pod))?;
        (row.fault_set != wanted).then_some((row.address.as_str(), wanted))
    };
    view.pods.iter().filter_map(change).collect()
}

pub(super) async fn reconcile(
    kubernetes: &Kubernetes,
    mdm: &Admin,
    view: &View,
    label: &str,
) -> Result<Warnings, Error> {
    let pods = view.pods.iter().filter(|pod| matches!(pod.role(), Some(Role::Mdm | Role::Sds)));
    let nodes: BTreeSet<_> = pods.map(|pod| pod.spec.node_name.as_str()).filter(|node| !node.is_empty()).collect();
    let mut labels = BTreeMap::new();
    let mut warnings = Warnings::new();
    for name in nodes {
        let value = kubernetes.node(name).await?.and_then(|mut node| node.metadata.labels.remove(label));
        match value.filter(|value| !value.is_empty()) {
            Some(value) => drop(labels.insert(name, value)),
            None => warnings.push(format!("node {name} has no label {label}, so its pods keep their fault set")),
        }
    }
    let rows = mdm_read!(mdm, Nodes.list(ListRequest::default()))?.nodes;
    for (address, fault_set) in plan(view, &labels, &rows) {
        let request = SetNodeFaultSetRequest { request: None, node: address.to_owned(), fault_set: fault_set.clone() };
        match mdm.set_node_fault_set(request).await {
            Ok(_) => tracing::info!("{address} is now in fault set {fault_set}"),
            // A pool would have too few fault sets, which must not hold up the other pods.
            Err(error) if error.reason() == Some(Reason::Precondition) => warnings.push(error.to_string()),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(warnings)
}

#[cfg(test)]
mod tests {
    use super::{super::testing::healthy, *};

    #[test]
    fn only_a_labelled_pod_in_another_fault_set_moves() {
        let row = |kind: ComponentKind, id, name: &str, fault_set: &str| NodeRow {
            address: format!("{name}.svc"),
            fault_set: fault_set.into(),
            daemons: vec![NodeDaemon { kind: kind.into(), id, name: name.into(), ..NodeDaemon::default() }],
            ..NodeRow::default()
        };
        let rows = [
            row(ComponentKind::Mdm, 2, "mdm2", ""),
            row(ComponentKind::Sds, 1, "r-sds-0", "a"),
            row(ComponentKind::Sds, 2, "r-sds-1", "a"),
            row(ComponentKind::Sds, 3, "r-sds-2", "a"),
        ];
        let labels = [("node0", "a".to_owned()), ("node1", "b".to_owned())].into();
        assert_eq!(plan(&healthy(), &labels, &rows), [("mdm2.svc", "b".to_owned()), ("r-sds-1.svc", "b".to_owned())]);
    }
}
