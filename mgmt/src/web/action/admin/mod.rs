//! The actions that shape a cluster: pools, domains, servers, clients, MDMs and settings.

mod domains_and_fault_sets;
mod join_command;
mod joining;
mod mdm_members;
mod nodes;
mod pools;
mod projects;
mod servers_devices_clients;
mod settings;

use pflex_admin::mdm_read;
use pflex_proto::pb::{ListRequest, RenameKind, RenameObjectRequest};

use super::{Action, ActionError, Call, Done, Field, FieldKind, Prefill, Subject, field};
use crate::web::{lists::List, percent_encode};

pub(super) const TABLES: &[&[Action]] = &[
    pools::ACTIONS,
    domains_and_fault_sets::ACTIONS,
    nodes::ACTIONS,
    joining::ACTIONS,
    servers_devices_clients::ACTIONS,
    mdm_members::ACTIONS,
    settings::ACTIONS,
    projects::ACTIONS,
];

const NAME: Field = field("name", "Name", FieldKind::NewName);
const NEW_NAME: Field = field("name", "New name", FieldKind::NewName);
const AGAIN: Field = field("again", "Type its name", FieldKind::ConfirmName);

/// Renames the object in the field `object` to the field `name`.
async fn rename(call: Call<'_>, list: List, kind: RenameKind, object: &str) -> Result<Done, ActionError> {
    let name = call.params.text(object)?;
    let new_name = call.params.text("name")?;
    let done = Done::new(format!("{name} was renamed to {new_name}."));
    let done = match list.noun() {
        Some(_) => done.go_to(format!("{}/{}", list.path(), percent_encode(&new_name))),
        None => done,
    };
    let request = RenameObjectRequest { request: None, kind: kind.into(), name, new_name };
    call.caller.rename(request).await?;
    Ok(done)
}

async fn present_name(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    Ok(Prefill::default().value("name", subject.name))
}

/// Offers the protection domains and fault sets in the fields of these names. They are read from the MDM, because the
/// last poll may lack one that the user has just created.
async fn placement_choices(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    let caller = &subject.viewer.caller;
    let domains = mdm_read!(caller, Admin.list_domains(ListRequest::default()))?.domains;
    let sets = mdm_read!(caller, Topology.list_fault_sets(ListRequest::default()))?.fault_sets;
    Ok(Prefill::default()
        .value("domain", domains.first().map_or("", |domain| &domain.name))
        .choices("domain", domains.into_iter().map(|domain| domain.name))
        .choices("fault_set", sets.into_iter().map(|set| set.name)))
}
