//! Creating, changing and deleting projects, and giving objects to them.

use pflex_admin::mdm_read;
use pflex_common::input::parse_size;
use pflex_proto::pb::{
    AssignProjectRequest, DeleteRequest, EntityKind, ListRequest, PoolNames, ProjectChange, SetProjectRequest,
};

use super::{AGAIN, NAME};
use crate::web::{
    action::{
        Action, ActionError, ActionParams, Call, Done, Field, FieldKind, FormLocation, Prefill, Subject, field,
        optional, prefill::exact_size,
    },
    lists::List,
};

const LIST: FormLocation = FormLocation::List(List::PROJECTS);
const ROW: FormLocation = FormLocation::Object(List::PROJECTS);

const PROJECT: Field = field("project", "Project", FieldKind::Object);
const QUOTA: Field =
    optional("quota", "Quota", FieldKind::Size).hint("For the sizes of its volumes, like 20TiB; 0 is unlimited");
const SNAPSHOTS: Field = optional("max_snapshots", "Most snapshots", FieldKind::Number).hint("0 is unlimited");
const IOPS: Field = optional("iops", "Default requests per second", FieldKind::Number).hint("0 is unlimited");
const BANDWIDTH: Field =
    optional("bandwidth", "Default bandwidth", FieldKind::Size).hint("Like 100MB/s; 0 is unlimited");
const POOLS: Field = field("pools", "Only in pools", FieldKind::Optional).hint("Separated by commas; empty is all");
const KIND: Field =
    field("kind", "Kind", FieldKind::Choice(&[("volume", "volume"), ("sdc", "client"), ("schedule", "schedule")]));

pub(super) const ACTIONS: &[Action] = &[
    Action::new(
        "projects/create",
        LIST,
        "Create a project",
        "Its users and keys see only its own volumes, clients and schedules.",
    )
    .admin()
    .fields(&[NAME, QUOTA, SNAPSHOTS, IOPS, BANDWIDTH, POOLS])
    .creates(List::PROJECTS)
    .run(|call| Box::pin(set(call, true))),
    Action::new("projects/assign", LIST, "Assign to a project", "A volume takes its snapshots along.")
        .admin()
        .fields(&[
            KIND,
            field("name", "Name", FieldKind::Text),
            field("project", "Project", FieldKind::Optional).hint("Empty is none"),
        ])
        .run(|call| Box::pin(assign(call))),
    Action::new("projects/set", ROW, "Change limits", "Existing volumes and mappings are unaffected.")
        .admin()
        .fields(&[PROJECT, QUOTA, SNAPSHOTS, IOPS, BANDWIDTH, POOLS])
        .in_rows()
        .prefill(|subject| Box::pin(present_limits(subject)))
        .run(|call| Box::pin(set(call, false))),
    Action::new("projects/delete", ROW, "Delete", "Nothing may belong to the project. Its backups stay.")
        .admin()
        .fields(&[PROJECT, AGAIN])
        .in_rows()
        .run(|call| Box::pin(delete(call))),
];

async fn present_limits(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    let request = ListRequest { stale: false, name: subject.name.to_owned(), brief: false };
    let row = mdm_read!(subject.viewer.caller, Projects.list(request))?.projects.pop().unwrap_or_default();
    let project = row.project.unwrap_or_default();
    Ok(Prefill::default()
        .value("quota", exact_size(project.quota_bytes))
        .value("max_snapshots", project.max_snapshots)
        .value("iops", project.iops_limit)
        .value("bandwidth", exact_size(project.bandwidth_limit))
        .value("pools", row.pools.join(", ")))
}

async fn set(Call { caller, params, .. }: Call<'_>, is_new: bool) -> Result<Done, ActionError> {
    let name = params.text(if is_new { "name" } else { "project" })?;
    let names = params.raw("pools").split(',').map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned);
    let change = ProjectChange {
        quota_bytes: params.optional("quota", |params, name| params.parsed(name, parse_size))?,
        max_snapshots: params.optional("max_snapshots", ActionParams::number)?,
        iops_limit: params.optional("iops", ActionParams::number)?,
        bandwidth_limit: params.optional("bandwidth", ActionParams::rate)?,
        pools: params.has("pools").then(|| PoolNames { names: names.collect() }),
    };
    let request = SetProjectRequest { request: None, name: name.clone(), is_new, change: Some(change) };
    caller.set_project(request).await?;
    Ok(match is_new {
        true => Done::new(format!("Project {name} was created.")).object(name),
        false => Done::new(format!("The limits of project {name} were changed.")),
    })
}

async fn assign(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("name")?;
    let project = params.raw("project").trim().to_owned();
    let word = params.text("kind")?;
    let kind =
        [EntityKind::Volume, EntityKind::Sdc, EntityKind::Schedule].into_iter().find(|kind| kind.label() == word);
    let kind = kind.ok_or_else(|| ActionError::field("kind", "must be `volume`, `sdc` or `schedule`"))?.into();
    let owner = if project.is_empty() { "no project".to_owned() } else { format!("project {project}") };
    let done = Done::new(format!("{name} belongs to {owner}."));
    caller.assign_to_project(AssignProjectRequest { request: None, project, kind, name }).await?;
    Ok(done)
}

async fn delete(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("project")?;
    params.confirm(&name)?;
    caller.delete_project(DeleteRequest { request: None, name: name.clone() }).await?;
    Ok(Done::new(format!("Project {name} was deleted.")))
}
