//! Removes the clients of deleted nodes from the cluster.
//!
//! Each client is marked with its node and with this installation while its pod exists. Other clients are never
//! removed: several Kubernetes clusters may share a storage cluster, and none knows the others' nodes.

use std::collections::{HashMap, HashSet};

use pflex_admin::{Admin, mdm_list};
use pflex_proto::{
    grpc_error_status::Reason,
    id_in_place_of_name::by_id,
    pb::{Attributes, DeleteRequest, EntityKind, ListRequest, PropertiesRow, SdcRow},
};

use super::{
    Options,
    error::{Error, Warnings},
    join_tokens::{client_name, secret_name},
    kubernetes::Kubernetes,
    objects::{Pod, Role},
    view::is_down,
};

/// Keeps a pass short when many nodes come or go at once.
const MAX_CHANGES: usize = 128;

/// Which clients belong to this installation, and when they may be removed.
struct Policy<'a> {
    owner: &'a str,
    prefix: &'a str,
    /// A client must have been down since this log time to be removed.
    down_before_ms: u64,
}

/// Clients are given by id, each with the name of its node.
#[derive(Debug, Default, PartialEq, Eq)]
struct Plan<'a> {
    mark: Vec<(u32, &'a str)>,
    remove_if_node_is_gone: Vec<(u32, &'a str)>,
    warnings: Warnings,
}

fn plan<'a>(policy: &Policy<'_>, pods: &'a [Pod], clients: &[SdcRow], properties: &'a [PropertiesRow]) -> Plan<'a> {
    let is_ours =
        |row: &&PropertiesRow| row.attributes.as_ref().is_some_and(|it| it.kubernetes_release() == policy.owner);
    let nodes: HashMap<u64, &str> = properties
        .iter()
        .filter(is_ours)
        .filter_map(|row| Some((row.id, row.attributes.as_ref()?.kubernetes_node.as_deref()?)))
        .collect();
    let ids: HashMap<&str, u32> =
        clients.iter().filter_map(|row| row.sdc.as_ref()).map(|sdc| (sdc.name.as_str(), sdc.id)).collect();
    let mut plan = Plan::default();
    for pod in pods.iter().filter(|pod| pod.has_joined()) {
        let name = client_name(policy.prefix, pod);
        let node = pod.spec.node_name.as_str();
        match ids.get(name.as_str()) {
            Some(&id) if nodes.get(&u64::from(id)) != Some(&node) => plan.mark.push((id, node)),
            Some(_) => {}
            None => plan.warnings.push(format!(
                "node {node} has the state of a client, but the cluster has no client {name}; to join again, empty \
                 the client's directory on that node and delete pod {}; but if the client is outside the driver's \
                 project, run `pflex project assign`",
                pod.name()
            )),
        }
    }
    let with_pod: HashSet<&str> = pods.iter().map(|pod| pod.spec.node_name.as_str()).collect();
    for client in clients.iter().filter(|row| row.volumes == 0).filter_map(|row| row.component.as_ref()) {
        let is_gone = is_down(client) && client.since_log_ms <= policy.down_before_ms;
        if let Some(&node) = nodes.get(&u64::from(client.id))
            && is_gone
            && client.name.starts_with(policy.prefix)
            && !with_pod.contains(node)
        {
            plan.remove_if_node_is_gone.push((client.id, node));
        }
    }
    plan
}

/// `pods` are all the release's client pods.
pub(super) async fn reconcile(
    kubernetes: &Kubernetes,
    mdm: &Admin,
    options: &Options,
    pods: &[Pod],
    log_time_ms: u64,
) -> Result<Warnings, Error> {
    // The uid of one of its objects distinguishes this installation from others of the same name.
    let owner = match kubernetes.secret(&secret_name(options, Role::Client)).await {
        Err(error) if error.is_absent_or_forbidden() && pods.is_empty() => return Ok(Warnings::new()),
        secret => format!("{}/{}/{:.8}", options.namespace, options.release, secret?.metadata.uid),
    };
    let clients = mdm_list!(mdm, sdcs(ListRequest::default()))?;
    let properties = mdm.properties(EntityKind::Sdc, "").await?.rows;
    let down_before_ms = log_time_ms.saturating_sub(options.remove_clients_after.saturating_mul(1_000));
    let policy = Policy { owner: &owner, prefix: &options.client_name_prefix, down_before_ms };
    let plan = plan(&policy, pods, &clients, &properties);
    for (id, node) in plan.mark.into_iter().take(MAX_CHANGES) {
        mdm.set_attributes(EntityKind::Sdc, id.into(), mark(&owner, node)).await?;
    }
    let mut removed = 0;
    for (id, node) in plan.remove_if_node_is_gone {
        if removed == MAX_CHANGES || kubernetes.node(node).await?.is_some() {
            continue;
        }
        removed += 1;
        match mdm.delete_client(DeleteRequest { request: None, name: by_id(id) }).await {
            Ok(_) => tracing::info!("removed the client of the deleted node {node}"),
            Err(error) if matches!(error.reason(), Some(Reason::NotFound | Reason::InUse)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(plan.warnings)
}

fn mark(owner: &str, node: &str) -> Attributes {
    Attributes {
        kubernetes_release: Some(owner.to_owned()),
        kubernetes_node: Some(node.to_owned()),
        ..Attributes::default()
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::{Component, Sdc};

    use super::{super::testing::pod, *};

    const POLICY: Policy<'static> = Policy { owner: "us", prefix: "k8s-", down_before_ms: 100 };

    fn down_client() -> SdcRow {
        let name = "k8s-node1".to_owned();
        SdcRow {
            sdc: Some(Sdc { id: 1, name: name.clone(), ..Sdc::default() }),
            component: Some(Component { id: 1, name, status: "DOWN".into(), since_log_ms: 100, ..Default::default() }),
            ..SdcRow::default()
        }
    }

    fn marked(owner: &str) -> [PropertiesRow; 1] {
        [PropertiesRow { id: 1, attributes: Some(mark(owner, "node1")), ..PropertiesRow::default() }]
    }

    #[test]
    fn a_client_is_labelled_once_its_pod_has_joined() {
        let mut pods = [pod(Role::Client, 1)];
        assert_eq!(plan(&POLICY, &pods, &[down_client()], &[]).mark, [(1, "node1")]);
        assert_eq!(plan(&POLICY, &pods, &[down_client()], &marked("us")), Plan::default());
        assert_eq!(plan(&POLICY, &pods, &[], &[]).warnings.len(), 1, "the node of a removed client has returned");
        pods[0].status.init_container_statuses.clear();
        assert_eq!(plan(&POLICY, &pods, &[down_client()], &[]), Plan::default());
    }

    #[test]
    fn only_our_own_unused_client_that_has_long_been_down_is_removed() {
        let is_removed = |properties: &[PropertiesRow], change: fn(&mut u32, &mut Component)| {
            let mut client = down_client();
            change(&mut client.volumes, client.component.as_mut().unwrap());
            plan(&POLICY, &[], &[client], properties).remove_if_node_is_gone == [(1, "node1")]
        };
        let ours = marked("us");
        assert!(is_removed(&ours, |_, _| {}));
        assert!(!is_removed(&[], |_, _| {}));
        assert!(!is_removed(&marked("them"), |_, _| {}));
        assert!(!is_removed(&ours, |volumes, _| *volumes = 1));
        assert!(!is_removed(&ours, |_, client| client.status = "STALE".into()));
        assert!(!is_removed(&ours, |_, client| client.since_log_ms = 101));
        assert!(!is_removed(&ours, |_, client| client.name = "renamed".into()));
    }
}
