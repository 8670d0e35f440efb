//! Adding servers, clients and MDMs with join tokens, and revoking the tokens.

use std::net::SocketAddr;

use pflex_proto::pb::{ComponentKind, CreateJoinTokenRequest, DeleteJoinTokenRequest};

use super::{join_command::JoinCommand, placement_choices};
use crate::{
    formatting,
    web::{
        action::{
            Action, ActionError, ActionParams, Call, Done, Field, FieldKind, FormLocation, Prefill, Subject, field,
            optional,
        },
        lists::{
            List,
            admin::{NO_CA, can_join},
        },
    },
};

const DEFAULT_VALID_MS: u64 = 3_600_000;
const DESCRIPTION: &str = "Creates a join token for one process, and shows the command to run on the new host.";
const NAME: Field = optional("name", "Name", FieldKind::Optional)
    .hint("The next free name if empty. An existing name gets new certificates");
const ADDRESS: Field =
    optional("address", "Address of the new host", FieldKind::Optional).hint("Detected there if empty");
const DATA_DIR: Field = optional("data_dir", "Data directory", FieldKind::Optional)
    .hint("Only without the package: the daemon then runs in the foreground");
const VALID_FOR: Field = optional("valid_for", "Token is valid for", FieldKind::Optional).hint("Like 30m or 2d");
const RETURNS: &[(&str, &str)] = &[
    ("command", "The command to run on the new host, which is not shown again"),
    ("join", "The value of the command's `--join`: the token and the MDMs' addresses"),
];

pub(super) const ACTIONS: &[Action] = &[
    Action::new("servers/join", FormLocation::List(List::Servers), "Add a server", DESCRIPTION)
        .admin()
        .fields(&[
            NAME,
            field("devices", "Devices", FieldKind::Lines)
                .hint("One path per line: a blank disk, like /dev/disk/by-id/nvme-1, or a file to create"),
            optional("device_size", "Size of device files", FieldKind::Optional).hint("Like 100GiB; not for disks"),
            optional("domain", "Protection domain", FieldKind::Existing),
            optional("fault_set", "Fault set", FieldKind::Existing),
            ADDRESS,
            DATA_DIR,
            VALID_FOR,
        ])
        .prefill(|subject| Box::pin(defaults(subject, ComponentKind::Sds)))
        .creates(List::JOIN_TOKENS)
        .returns(RETURNS)
        .run(|call| Box::pin(invite(call, ComponentKind::Sds, "sds"))),
    Action::new("clients/join", FormLocation::List(List::Clients), "Add a client", DESCRIPTION)
        .admin()
        .fields(&[
            NAME,
            ADDRESS,
            DATA_DIR,
            VALID_FOR,
            optional("project", "Project", FieldKind::Optional),
            field("replace", "Replace an active client of this name, and take its volumes", FieldKind::Flag),
        ])
        .prefill(|subject| Box::pin(defaults(subject, ComponentKind::Sdc)))
        .creates(List::JOIN_TOKENS)
        .returns(RETURNS)
        .run(|call| Box::pin(invite(call, ComponentKind::Sdc, "sdc"))),
    Action::new("cluster/join", FormLocation::List(List::Members), "Add an MDM", DESCRIPTION)
        .admin()
        .fields(&[ADDRESS, DATA_DIR, VALID_FOR])
        .prefill(|subject| Box::pin(defaults(subject, ComponentKind::Mdm)))
        .creates(List::JOIN_TOKENS)
        .returns(RETURNS)
        .run(|call| Box::pin(invite(call, ComponentKind::Mdm, "mdm"))),
    Action::new(
        "join-tokens/delete",
        FormLocation::Object(List::JOIN_TOKENS),
        "Revoke",
        "The token can no longer be used. A console that joined with it loses access; other processes keep theirs.",
    )
    .admin()
    .fields(&[field("token", "Token", FieldKind::Object), field("again", "Type its number", FieldKind::ConfirmName)])
    .in_rows()
    .run(|call| Box::pin(revoke(call))),
];

async fn defaults(subject: &Subject<'_>, kind: ComponentKind) -> Result<Prefill, ActionError> {
    if !can_join(&subject.viewer.caller).await? {
        return Ok(Prefill::blocked(format!("Not possible: {NO_CA}.")));
    }
    let prefill = if kind == ComponentKind::Sds { placement_choices(subject).await? } else { Prefill::default() };
    Ok(prefill.value("valid_for", "1h"))
}

async fn invite(call: Call<'_>, kind: ComponentKind, role: &'static str) -> Result<Done, ActionError> {
    let params = call.params;
    let command = JoinCommand::new(role, params)?;
    let valid_ms = params.optional("valid_for", ActionParams::duration_ms)?.unwrap_or(DEFAULT_VALID_MS);
    // A field that this role's action lacks is reported as ignored, so it must have no effect.
    let text = |name, applies: bool| if applies { params.raw(name).trim().to_owned() } else { String::new() };
    let request = CreateJoinTokenRequest {
        request: None,
        kind: kind.into(),
        name: text("name", kind != ComponentKind::Mdm),
        domain: text("domain", kind == ComponentKind::Sds),
        fault_set: text("fault_set", kind == ComponentKind::Sds),
        valid_ms,
        project: if kind == ComponentKind::Sdc {
            crate::web::action::users_and_keys::project(call).await?
        } else {
            String::new()
        },
        replace: kind == ComponentKind::Sdc && params.flag("replace")?,
    };
    let reply = call.caller.create_join_token(request).await?;
    let invitation = format!("{}@{}", reply.token, reply.mdm.join(","));
    let is_loopback = |address: &String| {
        address.starts_with("localhost:") || address.parse::<SocketAddr>().is_ok_and(|at| at.ip().is_loopback())
    };
    let only_local = "the MDMs listen on loopback addresses, so the command works only on their host";
    let text = format!(
        "Run this{} on the new host within {}. It works once, and is not shown again.",
        if command.is_service { " as root" } else { "" },
        formatting::duration(valid_ms)
    );
    Ok(Done::new(text)
        .object(reply.id.to_string())
        .command(command.line(&invitation))
        .value("join", invitation)
        .warning(reply.mdm.iter().all(is_loopback).then(|| only_local.to_owned())))
}

async fn revoke(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let id: u64 = params.number("token")?;
    params.confirm(&id.to_string())?;
    caller.delete_join_token(DeleteJoinTokenRequest { request: None, id }).await?;
    Ok(Done::new(format!("Join token {id} was revoked.")))
}
