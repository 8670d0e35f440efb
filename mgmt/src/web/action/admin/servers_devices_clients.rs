//! Adding by name, renaming and removing servers and clients, and assigning and removing devices.

use pflex_admin::mdm_read;
use pflex_proto::pb::{
    AssignDeviceRequest, CreateSdcRequest, CreateSdsRequest, DeleteRequest, ListRequest, RemoveDeviceRequest,
    RenameKind,
};

use super::{AGAIN, NAME, NEW_NAME, placement_choices, present_name, rename};
use crate::web::{
    action::{Action, ActionError, Call, Done, Field, FieldKind, FormLocation, Prefill, Subject, field, optional},
    lists::List,
};

const SERVER: Field = field("server", "Server", FieldKind::Object);
const CLIENT: Field = field("client", "Client", FieldKind::Object);
const DEVICE: Field = field("device", "Device", FieldKind::Object);
const BY_NAME: &str = "For a process with a handwritten configuration. It registers under this name when it starts.";
const RENAME: &str = "The old name stays valid until its process registers under the new one.";

pub(super) const ACTIONS: &[Action] = &[
    Action::new("servers/create", FormLocation::List(List::Servers), "Add a server by name", BY_NAME)
        .fields(&[
            NAME,
            field("domain", "Protection domain", FieldKind::Existing),
            optional("fault_set", "Fault set", FieldKind::Existing),
        ])
        .prefill(|subject| Box::pin(placement_choices(subject)))
        .creates(List::Servers)
        .run(|call| Box::pin(create_server(call))),
    Action::new("servers/rename", FormLocation::Object(List::Servers), "Rename", RENAME)
        .fields(&[SERVER, NEW_NAME])
        .prefill(|subject| Box::pin(present_name(subject)))
        .run(|call| Box::pin(rename(call, List::Servers, RenameKind::Sds, "server"))),
    Action::new(
        "servers/remove",
        FormLocation::Object(List::Servers),
        "Remove",
        "Removes a server that has been drained or has no devices. Its process can no longer register.",
    )
    .fields(&[SERVER, AGAIN])
    .when(looks_drained)
    .prefill(|subject| Box::pin(is_drained(subject)))
    .in_rows()
    .run(|call| Box::pin(remove_server(call))),
    Action::new(
        "devices/assign",
        FormLocation::Object(List::Devices),
        "Add to a pool",
        "The device must hold no replicas, and the pool must be in the protection domain of its server.",
    )
    .fields(&[DEVICE, field("pool", "Pool", FieldKind::Existing)])
    .when(|subject| subject.cell("pool").is_empty() || subject.cell("state") == "draining")
    .prefill(|subject| Box::pin(other_pools(subject)))
    .in_rows()
    .run(|call| Box::pin(assign_device(call))),
    Action::new(
        "devices/remove",
        FormLocation::Object(List::Devices),
        "Remove",
        "The device must hold no replicas. It must be formatted before a server can use it again.",
    )
    .fields(&[DEVICE, field("again", "Type its number", FieldKind::ConfirmName)])
    .when(|subject| subject.cell("pool").is_empty() || matches!(subject.cell("state").as_str(), "draining" | "lost"))
    .in_rows()
    .run(|call| Box::pin(remove_device(call))),
    Action::new(
        "devices/discard",
        FormLocation::Object(List::Devices),
        "Discard",
        "Gives up a device of an erasure-coded pool that will never return. Other devices take its place at once, and \
         data that needs its shards is lost. Start every server that can still start first.",
    )
    .fields(&[DEVICE, field("again", "Type its number", FieldKind::ConfirmName)])
    .admin()
    .when(is_down_in_coded_pool)
    .risk(|call| Box::pin(discard_risk(call)))
    .run(|call| Box::pin(discard_device(call))),
    Action::new("clients/create", FormLocation::List(List::Clients), "Add a client by name", BY_NAME)
        .fields(&[NAME])
        .creates(List::Clients)
        .run(|call| Box::pin(create_client(call))),
    Action::new("clients/rename", FormLocation::Object(List::Clients), "Rename", RENAME)
        .fields(&[CLIENT, NEW_NAME])
        .prefill(|subject| Box::pin(present_name(subject)))
        .run(|call| Box::pin(rename(call, List::Clients, RenameKind::Sdc, "client"))),
    Action::new(
        "clients/remove",
        FormLocation::Object(List::Clients),
        "Remove",
        "Removes a client that has no mapped volumes. Its process can no longer register.",
    )
    .fields(&[CLIENT, AGAIN])
    .when(|subject| subject.cell("volumes") == "0")
    .in_rows()
    .run(|call| Box::pin(remove_client(call))),
];

/// Whether a server's row suggests that it can be removed. The state of one that is down does not show its drain.
fn looks_drained(subject: &Subject<'_>) -> bool {
    let is_empty = subject.cell("in_sync") == "0" && subject.cell("joining") == "0";
    subject.cell("devices") == "0" || (is_empty && subject.cell("state") != "ACTIVE")
}

fn is_down_in_coded_pool(subject: &Subject<'_>) -> bool {
    let own = subject.cell("pool");
    let mut pools = subject.poll.pools.iter().flat_map(|row| &row.pool);
    subject.cell("state") == "lost" && pools.any(|pool| pool.name == own && pool.erasure.is_some())
}

async fn is_drained(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    let mut rows = subject.servers().await?.iter();
    let row = rows.find(|row| row.sds.as_ref().is_some_and(|sds| sds.name == subject.name));
    Ok(Prefill::offered_if(row.is_some_and(|row| row.devices.iter().all(|device| device.draining_since_ms.is_some()))))
}

async fn create_server(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("name")?;
    let domain = params.text("domain")?;
    let fault_set = params.raw("fault_set").trim().to_owned();
    let request = CreateSdsRequest { name: name.clone(), domain, fault_set, ..Default::default() };
    caller.create_server(request).await?;
    Ok(Done::new(format!("Server {name} was added.")).object(name))
}

async fn remove_server(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("server")?;
    params.confirm(&name)?;
    caller.delete_server(DeleteRequest { request: None, name: name.clone() }).await?;
    Ok(Done::new(format!("Server {name} was removed.")))
}

/// Offers the pools in the protection domain of the device's server, except the device's own.
async fn other_pools(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    let caller = &subject.viewer.caller;
    let own = subject.cell("pool");
    let server = ListRequest { stale: false, name: subject.cell("server"), brief: false };
    let domain = mdm_read!(caller, Admin.list_sds(server))?.sds.pop().and_then(|row| Some(row.sds?.domain_id));
    let pools = mdm_read!(caller, Admin.list_pools(ListRequest::default()))?.pools;
    let pools = pools.into_iter().filter_map(|row| row.pool);
    let others = pools.filter(|pool| Some(pool.domain_id) == domain && pool.name != own);
    Ok(Prefill::default().choices("pool", others.map(|pool| pool.name)))
}

async fn assign_device(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let device_id = params.number("device")?;
    let pool = params.text("pool")?;
    let request = AssignDeviceRequest { device_id, pool: pool.clone(), ..Default::default() };
    caller.assign_device(request).await?;
    Ok(Done::new(format!("Device {device_id} was added to pool {pool}.")))
}

async fn remove_device(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let device_id: u32 = params.number("device")?;
    params.confirm(&device_id.to_string())?;
    caller.remove_device(RemoveDeviceRequest { request: None, device_id }).await?;
    Ok(Done::new(format!("Device {device_id} was removed.")))
}

async fn discard_risk(Call { caller, params, .. }: Call<'_>) -> Option<String> {
    caller.discard_warning(params.number("device").ok()?).await.ok()?
}

async fn discard_device(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let device_id: u32 = params.number("device")?;
    params.confirm(&device_id.to_string())?;
    let request = RemoveDeviceRequest { request: None, device_id };
    caller.discard_device(request).await?;
    Ok(Done::new(format!("Device {device_id} was discarded.")).go_to(List::Devices.path()))
}

async fn create_client(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("name")?;
    caller.create_client(CreateSdcRequest { name: name.clone(), ..Default::default() }).await?;
    Ok(Done::new(format!("Client {name} was added.")).object(name))
}

async fn remove_client(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("client")?;
    params.confirm(&name)?;
    let warnings = caller.lost_paths(&name).await.unwrap_or_default();
    caller.delete_client(DeleteRequest { request: None, name: name.clone() }).await?;
    Ok(Done { warnings, ..Done::new(format!("Client {name} was removed.")) })
}
