//! The fault sets and the maintenance of whole hosts.

use pflex_proto::pb::{NodeMaintenanceRequest, SetNodeFaultSetRequest, SetNodeWitnessRequest};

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
        "Refused unless the data and the quorum can do without this host and the others that are in maintenance.",
    )
    .fields(&[NODE])
    .in_rows()
    .when(|subject| subject.cell("state") != "in maintenance")
    .run(|call| Box::pin(enter_maintenance(call))),
    Action::new("nodes/exit-maintenance", OF_NODE, "Leave maintenance", "A host that is still down then counts as failed.")
        .fields(&[NODE])
        .in_rows()
        .when(|subject| subject.cell("state") == "in maintenance")
        .run(|call| Box::pin(exit_maintenance(call))),
];

async fn present(subject: &Subject<'_>, key: &'static str) -> Result<Prefill, ActionError> {
    Ok(Prefill::default().value(key, subject.cell(key)))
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
    Ok(Done::new(format!("Node {node} is in maintenance and may be stopped.")))
}

async fn exit_maintenance(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let node = params.text("node")?;
    caller.exit_node_maintenance(NodeMaintenanceRequest { request: None, node: node.clone() }).await?;
    Ok(Done::new(format!("Node {node} has left maintenance.")))
}
