//! Actions that map volumes to clients and change those mappings. Omitted properties keep their values.

use pflex_admin::{mdm_read, usage::Revoked};
use pflex_common::display::safety_warnings;
use pflex_proto::pb::{
    Access, LimitMappingRequest, ListRequest, MapVolumeIfRequest, Mapping, MappingReply, Sdc, Volume,
};

use super::{
    Action, ActionError, ActionParams, Call, Done, Field, FieldKind, Prefill, Subject, field, optional,
    prefill::{Choice, exact_size},
    volumes::{PAGE, VOLUME, find_volume},
};
use crate::{cluster::Caller, web::lists::rows::client_names};

const GROUP: &str = "Access";
const MAPPED_CLIENT: Field = field("client", "Client", FieldKind::Existing);
const ACCESS: FieldKind = FieldKind::Choice(&[
    ("default", "unchanged; read-write for a new mapping"),
    ("read-write", "read-write"),
    ("read-only", "read-only"),
]);
const IOPS: Field = optional("iops", "Requests per second", FieldKind::Number).hint("0 is unlimited");
const BANDWIDTH: Field = optional("bandwidth", "Bandwidth", FieldKind::Size).hint("Like 100MB/s; 0 is unlimited");
const EXCLUSIVE: FieldKind = FieldKind::Choice(&[("no", "map it anyway"), ("yes", "refuse")]);

pub(super) const ACTIONS: &[Action] = &[
    Action::new(
        "volumes/map",
        PAGE,
        "Map to a client",
        "The client serves the volume over NBD, and its host can attach it. An empty limit is left unchanged.",
    )
    .fields(&[
        VOLUME,
        field("client", "Client", FieldKind::Client),
        field("access", "Access", ACCESS),
        IOPS,
        BANDWIDTH,
        optional("exclusive", "If mapped to another client", EXCLUSIVE),
    ])
    .group(GROUP)
    .in_rows_when(|subject| !subject.poll.clients.is_empty())
    .ask(|call| Box::pin(extra_writer(call)))
    .risk(|call| Box::pin(lost_writes(call)))
    .run(|call| Box::pin(map(call))),
    Action::new(
        "volumes/limit-all",
        PAGE,
        "Limit the volume",
        "Each present and future mapping gets these limits. An empty limit is left unchanged.",
    )
    .fields(&[VOLUME, IOPS, BANDWIDTH])
    .group(GROUP)
    .run(|call| Box::pin(limit(call, false))),
    Action::new(
        "volumes/limit",
        PAGE,
        "Limit a client",
        "Requests above the limits are delayed. An empty limit is left unchanged.",
    )
    .fields(&[VOLUME, MAPPED_CLIENT, IOPS, BANDWIDTH])
    .group(GROUP)
    .prefill(|subject| Box::pin(mapped_clients(subject, true)))
    .run(|call| Box::pin(limit(call, true))),
    Action::new(
        "volumes/unmap",
        PAGE,
        "Unmap from a client",
        "Applications that use the volume on that client get IO errors.",
    )
    .fields(&[VOLUME, MAPPED_CLIENT])
    .destructive()
    .in_rows_when(|subject| !subject.cell("mapped_to").is_empty())
    .prefill(|subject| Box::pin(mapped_clients(subject, false)))
    .risk(|call| Box::pin(in_use(call, Revoked::All)))
    .run(|call| Box::pin(unmap(call))),
];

async fn mapped_clients(subject: &Subject<'_>, with_limits: bool) -> Result<Prefill, ActionError> {
    let volume = subject.volume().await?;
    let names = client_names(&subject.poll);
    let choice = |mapping: &Mapping| {
        // A client that is newer than the last poll is addressed by its id.
        let name = names.get(&mapping.sdc_id).map_or_else(|| format!("id:{}", mapping.sdc_id), ToString::to_string);
        let per_second = if mapping.bandwidth_limit == 0 { "" } else { "/s" };
        let bandwidth = exact_size(mapping.bandwidth_limit) + per_second;
        let limits = [("iops", mapping.iops_limit.to_string()), ("bandwidth", bandwidth)];
        Choice { present: limits.into_iter().filter(|_| with_limits).collect(), ..Choice::named(name) }
    };
    Ok(Prefill::default().entries("client", volume.mappings.iter().map(choice)))
}

async fn map(call: Call<'_>) -> Result<Done, ActionError> {
    let (request, found, sdc_id) = request(call).await?;
    let volume = request.volume.clone();
    let sdc = request.sdc.clone();
    let reply = call.caller.map(&found, sdc_id, request).await?;
    let writers = find_volume(call.caller, &volume).await.ok().as_ref().and_then(safety_warnings::several_writers);
    Ok(Done::new(format!("Volume {volume} is mapped to {sdc}.{}", pending_revocation_note(&reply))).warning(writers))
}

async fn unmap(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let volume = params.text("volume")?;
    let sdc = params.text("client")?;
    let message = format!("Volume {volume} is no longer mapped to {sdc}.");
    let reply = caller.unmap(&volume, &sdc).await?;
    Ok(Done::new(message + &pending_revocation_note(&reply)))
}

async fn limit(Call { caller, params, .. }: Call<'_>, has_client: bool) -> Result<Done, ActionError> {
    let volume = params.text("volume")?;
    let sdc = if has_client { params.text("client")? } else { String::new() };
    let (iops_limit, bandwidth_limit) = limits(params)?;
    if iops_limit.or(bandwidth_limit).is_none() {
        let message = "`iops` and `bandwidth` are missing; give at least one";
        return Err(ActionError::worded("iops", message, "give at least one of the two limits"));
    }
    let on = if has_client { format!(" on {sdc}") } else { String::new() };
    let done = Done::new(format!("The limits of volume {volume}{on} were applied."));
    let request = LimitMappingRequest { request: None, volume, sdc, iops_limit, bandwidth_limit };
    caller.limit_mapping(request).await?;
    Ok(done)
}

async fn extra_writer(call: Call<'_>) -> Option<String> {
    let (request, mut volume, sdc_id) = request(call).await.ok()?;
    if request.exclusive
        || request.access() != Access::ReadWrite
        || safety_warnings::writers(&volume).any(|id| id == sdc_id)
    {
        return None;
    }
    volume.mappings.push(Mapping { sdc_id, access: request.access, ..Default::default() });
    safety_warnings::several_writers(&volume).map(|warning| format!("after this, {warning}"))
}

/// Warns if an action takes away access that the client is using.
async fn in_use(Call { caller, params, .. }: Call<'_>, revoked: Revoked) -> Option<String> {
    caller.revocation_warning(&params.text("volume").ok()?, &params.text("client").ok()?, revoked).await.ok()?
}

/// Says where the action's volume is attached.
pub(super) async fn attached(Call { caller, params, .. }: Call<'_>) -> Option<String> {
    let volume = find_volume(caller, &params.text("volume").ok()?).await.ok()?;
    let places = caller.where_attached(&volume).await.ok()??;
    Some(format!("volume {} is {places}", volume.name))
}

async fn lost_writes(call: Call<'_>) -> Option<String> {
    let is_read_only = request(call).await.ok()?.0.access() == Access::ReadOnly;
    if is_read_only { in_use(call, Revoked::Writes).await } else { None }
}

/// Builds the MDM request that maps a volume to a client. Also returns the volume's current state and the client's id.
async fn request(Call { caller, params, .. }: Call<'_>) -> Result<(MapVolumeIfRequest, Volume, u32), ActionError> {
    let volume = params.text("volume")?;
    let sdc = params.text("client")?;
    let can_write = match params.text("access")?.as_str() {
        "default" => None,
        _ => Some(params.choice("access", "read-write", "read-only")?),
    };
    let (iops_limit, bandwidth_limit) = limits(params)?;
    let exclusive = params.flag("exclusive")?;
    let found = find_volume(caller, &volume).await?;
    let sdc_id = find_client(caller, &sdc).await.map_err(|error| error.at_if(tonic::Code::NotFound, "client"))?.id;
    let access = match can_write {
        Some(true) => Access::ReadWrite,
        Some(false) => Access::ReadOnly,
        None => safety_warnings::default_access(&found, sdc_id),
    };
    let access = access.into();
    let request =
        MapVolumeIfRequest { volume, sdc, access, iops_limit, bandwidth_limit, exclusive, ..Default::default() };
    Ok((request, found, sdc_id))
}

pub(super) async fn find_client(caller: &Caller, name: &str) -> Result<Sdc, ActionError> {
    let request = ListRequest { stale: false, name: name.to_owned(), brief: false };
    let sdc = mdm_read!(caller, Admin.list_sdcs(request))?.sdcs.pop().and_then(|row| row.sdc);
    sdc.ok_or_else(|| ActionError::InvalidValue(format!("client {name} does not exist")))
}

fn limits(params: &ActionParams) -> Result<(Option<u64>, Option<u64>), ActionError> {
    Ok((params.optional("iops", ActionParams::number)?, params.optional("bandwidth", ActionParams::rate)?))
}

/// Warns that some storage servers have not confirmed a mapping's revocation and may still accept its IO; empty if none
/// is pending.
pub(super) fn pending_revocation_note(reply: &MappingReply) -> String {
    let Some(left) = pflex_admin::mapping::pending(reply) else { return String::new() };
    let left = crate::formatting::duration(left.as_millis() as u64 + 999);
    format!(" {} could not be notified and may still accept IO for up to {left}.", reply.waiting_for.join(", "))
}
