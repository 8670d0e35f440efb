//! The fault sets and the chores of nodes, and the upgrade of all.

use pflex_admin::mdm_read;
use pflex_proto::pb::{
    ListRequest, NodeMaintenanceRequest, NodeRemovalRequest, SetNodeFaultSetRequest, SetNodeWitnessRequest,
    ShowUpgradeRequest, UpgradeRequest, upgrade_status::State,
};

use crate::web::{
    action::{Action, ActionError, Call, Done, Field, FieldKind, FormLocation, Prefill, Subject, field, optional},
    lists::List,
};

const OF_NODE: FormLocation = FormLocation::Object(List::NODES);
const NODE: Field = field("node", "Node", FieldKind::Object);
const ROLES: FieldKind = FieldKind::Choice(&[("no", "may lead"), ("yes", "hands leadership on")]);

pub(super) const ACTIONS: &[Action] = &[
    Action::new(
        "nodes/set-fault-set",
        OF_NODE,
        "Set the fault set",
        "Replicas and votes follow by themselves. A new name creates a fault set, and none takes the node out of its own.",
    )
    .fields(&[NODE, optional("fault_set", "Fault set", FieldKind::Optional)])
    .in_rows()
    .prefill(|subject| Box::pin(present(subject, "fault_set")))
    .run(|call| Box::pin(set_fault_set(call))),
    Action::new("nodes/set-witness", OF_NODE, "Set as witness", "A witness votes, but leads only while no other MDM can.")
        .fields(&[NODE, field("witness", "Its MDM", ROLES)])
        .admin()
        .in_rows()
        .prefill(|subject| Box::pin(present(subject, "witness")))
        .run(|call| Box::pin(set_witness(call))),
    Action::new(
        "nodes/enter-maintenance",
        OF_NODE,
        "Enter maintenance",
        "Refused unless the data and the quorum can do without this node and the others that are in maintenance.",
    )
    .fields(&[NODE])
    .in_rows()
    .when(|subject| !matches!(&*subject.cell("state"), "in maintenance" | "being removed"))
    .run(|call| Box::pin(enter_maintenance(call))),
    Action::new("nodes/exit-maintenance", OF_NODE, "Leave maintenance", "A node that is still down then counts as failed.")
        .fields(&[NODE])
        .in_rows()
        .when(|subject| subject.cell("state") == "in maintenance")
        .run(|call| Box::pin(exit_maintenance(call))),
    Action::new("nodes/remove", OF_NODE, "Remove", "Drains the node, and then removes its daemons. The node may be dead.")
        .fields(&[NODE, super::AGAIN])
        .when(|subject| subject.cell("state") != "being removed")
        .run(|call| Box::pin(remove(call))),
    Action::new("nodes/cancel-removal", OF_NODE, "Cancel the removal", "Daemons that are already removed stay so.")
        .fields(&[NODE])
        .when(|subject| subject.cell("state") == "being removed")
        .run(|call| Box::pin(cancel_removal(call))),
    Action::new(
        "nodes/upgrade",
        FormLocation::List(List::NODES),
        "Upgrade",
        "Restarts the daemons one at a time with the program that is installed on their nodes, or resumes that.",
    )
    .fields(&[
        field("release", "Installed release", FieldKind::Text),
        optional("clients", "Also restart clients with connections", FieldKind::Flag),
    ])
    .admin()
    .run(|call| Box::pin(upgrade(call))),
    Action::new("nodes/cancel-upgrade", FormLocation::List(List::NODES), "Cancel the upgrade", "A restart that has begun is completed.")
        .admin()
        .prefill(|subject| Box::pin(is_upgrading(subject)))
    .run(|call| Box::pin(cancel_upgrade(call))),
];

async fn present(subject: &Subject<'_>, key: &'static str) -> Result<Prefill, ActionError> {
    Ok(Prefill::default().value(key, subject.cell(key)))
}

async fn is_upgrading(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    let upgrade = mdm_read!(subject.viewer.caller, Nodes.show_upgrade(ShowUpgradeRequest {}));
    Ok(Prefill::offered_if(upgrade.is_ok_and(|it| matches!(it.state(), State::Running | State::Stopped))))
}

async fn set_fault_set(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let node = params.text("node")?;
    let fault_set = params.raw("fault_set").trim().to_owned();
    let place = if fault_set.is_empty() { "no fault set".to_owned() } else { format!("fault set {fault_set}") };
    caller.set_node_fault_set(SetNodeFaultSetRequest { request: None, node: node.clone(), fault_set }).await?;
    Ok(Done::new(format!("Node {node} is in {place}.")))
}

async fn set_witness(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let node = params.text("node")?;
    let witness = params.choice("witness", "yes", "no")?;
    caller.set_witness(SetNodeWitnessRequest { request: None, node: node.clone(), witness }).await?;
    Ok(Done::new(format!("Node {node} is {} witness.", if witness { "a" } else { "no" })))
}

async fn enter_maintenance(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let node = params.text("node")?;
    caller.enter_node_maintenance(NodeMaintenanceRequest { request: None, node: node.clone() }).await?;
    let rows = mdm_read!(caller, Nodes.list(ListRequest { name: node.clone(), ..ListRequest::default() }))?.nodes;
    let costs = rows.iter().flat_map(|row| &row.costs_of_turn).map(|cost| format!(" Meanwhile {cost}."));
    Ok(Done::new(format!("Node {node} is in maintenance and may be stopped.{}", String::from_iter(costs))))
}

async fn exit_maintenance(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let node = params.text("node")?;
    caller.exit_node_maintenance(NodeMaintenanceRequest { request: None, node: node.clone() }).await?;
    Ok(Done::new(format!("Node {node} leaves maintenance once it is back in service.")))
}

async fn remove(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let node = params.text("node")?;
    params.confirm(&node)?;
    caller.remove_node(NodeRemovalRequest { request: None, node: node.clone(), cancel: false }).await?;
    Ok(Done::new(format!("Node {node} is being removed.")))
}

async fn cancel_removal(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let node = params.text("node")?;
    caller.remove_node(NodeRemovalRequest { request: None, node: node.clone(), cancel: true }).await?;
    Ok(Done::new(format!("Node {node} stays.")))
}

async fn upgrade(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let release = params.text("release")?;
    let with_clients = params.flag("clients")?;
    let begun = caller.upgrade(UpgradeRequest { request: None, release, with_clients, cancel: false }).await?;
    Ok(Done::new(format!("The upgrade to {} is running.", begun.release)))
}

async fn cancel_upgrade(Call { caller, .. }: Call<'_>) -> Result<Done, ActionError> {
    let cancelled = caller.upgrade(UpgradeRequest { cancel: true, ..UpgradeRequest::default() }).await?;
    Ok(Done::new(format!("The upgrade to {} is cancelled.", cancelled.release)))
}
