//! Creating, renaming and deleting protection domains and fault sets.

use pflex_proto::pb::{CreateDomainRequest, CreateFaultSetRequest, DeleteRequest, RenameKind};

use super::{AGAIN, NAME, NEW_NAME, placement_choices, present_name, rename};
use crate::web::{
    action::{Action, ActionError, Call, Done, Field, FieldKind, FormLocation, field, optional},
    lists::List,
};

const OF_DOMAIN: FormLocation = FormLocation::Object(List::DOMAINS);
const OF_FAULT_SET: FormLocation = FormLocation::Object(List::FAULT_SETS);
const DOMAIN: Field = field("domain", "Protection domain", FieldKind::Object);
const FAULT_SET: Field = field("fault_set", "Fault set", FieldKind::Object);

pub(super) const ACTIONS: &[Action] = &[
    Action::new(
        "domains/create",
        FormLocation::List(List::DOMAINS),
        "Create a protection domain",
        "All replicas of a pool stay on the servers of one domain. A server's domain is chosen when it is added.",
    )
    .fields(&[NAME])
    .creates(List::DOMAINS)
    .run(|call| Box::pin(create_domain(call))),
    Action::new("domains/rename", OF_DOMAIN, "Rename", "Its pools and servers are unaffected.")
        .fields(&[DOMAIN, NEW_NAME])
        .in_rows()
        .prefill(|subject| Box::pin(present_name(subject)))
        .run(|call| Box::pin(rename(call, List::DOMAINS, RenameKind::Domain, "domain"))),
    Action::new("domains/delete", OF_DOMAIN, "Delete", "The domain must have no pools, fault sets or servers.")
        .fields(&[DOMAIN, AGAIN])
        .in_rows()
        .when(|subject| ["pools", "fault_sets", "servers"].iter().all(|key| subject.cell(key).is_empty()))
        .run(|call| Box::pin(delete_domain(call))),
    Action::new(
        "fault-sets/create",
        FormLocation::List(List::FAULT_SETS),
        "Create a fault set",
        "Servers that fail together, such as a rack, never hold two replicas of the same data. A host's fault set \
         is chosen when it is added, or in the list of nodes.",
    )
    .fields(&[NAME, optional("domain", "Protection domain", FieldKind::Existing)])
    .prefill(|subject| Box::pin(placement_choices(subject)))
    .creates(List::FAULT_SETS)
    .run(|call| Box::pin(create_fault_set(call))),
    Action::new("fault-sets/rename", OF_FAULT_SET, "Rename", "Its servers are unaffected.")
        .fields(&[FAULT_SET, NEW_NAME])
        .in_rows()
        .prefill(|subject| Box::pin(present_name(subject)))
        .run(|call| Box::pin(rename(call, List::FAULT_SETS, RenameKind::FaultSet, "fault_set"))),
    Action::new("fault-sets/delete", OF_FAULT_SET, "Delete", "The fault set must have no servers.")
        .fields(&[FAULT_SET, AGAIN])
        .in_rows()
        .when(|subject| subject.cell("servers").is_empty())
        .run(|call| Box::pin(delete_fault_set(call))),
];

async fn create_domain(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("name")?;
    caller.create_domain(CreateDomainRequest { name: name.clone(), ..Default::default() }).await?;
    Ok(Done::new(format!("Protection domain {name} was created.")).object(name))
}

async fn delete_domain(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("domain")?;
    params.confirm(&name)?;
    caller.delete_domain(DeleteRequest { request: None, name: name.clone() }).await?;
    Ok(Done::new(format!("Protection domain {name} was deleted.")))
}

async fn create_fault_set(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("name")?;
    let domain = params.raw("domain").trim().to_owned();
    let request = CreateFaultSetRequest { name: name.clone(), domain, ..Default::default() };
    caller.create_fault_set(request).await?;
    Ok(Done::new(format!("Fault set {name} was created.")).object(name))
}

async fn delete_fault_set(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("fault_set")?;
    params.confirm(&name)?;
    caller.delete_fault_set(DeleteRequest { request: None, name: name.clone() }).await?;
    Ok(Done::new(format!("Fault set {name} was deleted.")))
}
