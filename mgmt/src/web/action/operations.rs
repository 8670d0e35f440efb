//! Day-to-day actions on pools, servers, devices, clients, the MDM leader and alerts.

use pflex_admin::{mdm_read, recovery::Losses};
use pflex_proto::health::Code;
use pflex_proto::pb::{
    ApproveSdcRequest, ClusterStatusRequest, ConfirmOffRequest, ConvertDeviceRequest, DrainRequest, ListRequest,
    MaintenanceRequest, MetadataLocation, PoolRow, RebalanceRequest, SdsRow, SetRebuildPolicyRequest,
    StartScrubRequest, UserRole,
};

use super::{
    Action, ActionError, Call, Done, Field, FieldKind, FormLocation, Prefill, Subject, field,
    mappings::pending_revocation_note,
};
use crate::web::lists::List;

const POOLS: FormLocation = FormLocation::Object(List::Pools);
const SERVERS: FormLocation = FormLocation::Object(List::Servers);
const DEVICES: FormLocation = FormLocation::Object(List::Devices);
const CLIENTS: FormLocation = FormLocation::Object(List::Clients);
const POOL: Field = field("pool", "Pool", FieldKind::Object);
const SERVER: Field = field("server", "Server", FieldKind::Object);
const DEVICE: Field = field("device", "Device", FieldKind::Object);
const CLIENT: Field = field("client", "Client", FieldKind::Object);
const MOVES: FieldKind =
    FieldKind::Choice(&[("no", "keep its replicas in place"), ("yes", "move its replicas to other servers first")]);

pub(super) const ACTIONS: &[Action] = &[
    Action::new("pools/rebalance", POOLS, "Rebalance", "Moves replicas until they are spread evenly over the devices.")
        .fields(&[POOL])
        .in_rows()
        .run(|call| Box::pin(rebalance(call))),
    Action::new("pools/scrub", POOLS, "Scrub", "Reads and compares all replicas.")
        .fields(&[POOL])
        .in_rows()
        .run(|call| Box::pin(scrub(call))),
    Action::new(
        "pools/pause-rebuild",
        POOLS,
        "Pause rebuilds",
        "Degraded placement groups stay degraded until you resume.",
    )
    .fields(&[POOL])
    .in_rows_when(|subject| !is_paused(&subject.poll.pools, subject.name))
    .prefill(|subject| Box::pin(if_paused_is(subject, false)))
    .run(|call| Box::pin(pause_rebuilds(call, true))),
    Action::new("pools/resume-rebuild", POOLS, "Resume rebuilds", "Missing replicas are rebuilt again.")
        .fields(&[POOL])
        .in_rows_when(|subject| is_paused(&subject.poll.pools, subject.name))
        .prefill(|subject| Box::pin(if_paused_is(subject, true)))
        .run(|call| Box::pin(pause_rebuilds(call, false))),
    Action::new(
        "servers/enter-maintenance",
        SERVERS,
        "Enter maintenance",
        "A server in maintenance can be stopped without raising an alert.",
    )
    .fields(&[SERVER, field("protected", "During maintenance", MOVES)])
    .in_rows_when(|subject| maintenance_is(&subject.poll.servers, subject.name, false))
    .prefill(|subject| Box::pin(offer_if(subject, maintenance_is, false)))
    .run(|call| Box::pin(enter_maintenance(call))),
    Action::new(
        "servers/exit-maintenance",
        SERVERS,
        "Leave maintenance",
        "The server returns to service and resyncs the writes that it missed.",
    )
    .fields(&[SERVER])
    .in_rows_when(|subject| maintenance_is(&subject.poll.servers, subject.name, true))
    .prefill(|subject| Box::pin(offer_if(subject, maintenance_is, true)))
    .run(|call| Box::pin(exit_maintenance(call))),
    Action::new("servers/drain", SERVERS, "Drain", "Permanently moves all its replicas to other servers.")
        .fields(&[SERVER])
        .destructive()
        .in_rows_when(|subject| any_device_draining_is(&subject.poll.servers, subject.name, false))
        .prefill(|subject| Box::pin(offer_if(subject, any_device_draining_is, false)))
        .run(|call| Box::pin(drain_server(call, false))),
    Action::new("servers/keep", SERVERS, "Stop draining", "Replicas that have not moved yet stay on the server.")
        .fields(&[SERVER])
        .in_rows_when(|subject| any_device_draining_is(&subject.poll.servers, subject.name, true))
        .prefill(|subject| Box::pin(offer_if(subject, any_device_draining_is, true)))
        .run(|call| Box::pin(drain_server(call, true))),
    Action::new(
        "servers/confirm-off",
        SERVERS,
        "Confirm that it is off",
        "Fencing then waits for no grace on this server. If it runs after all, a fenced client may still write.",
    )
    .fields(&[SERVER])
    .admin()
    .destructive()
    .when(|subject| subject.poll.status.has(Code::FencingDelayed))
    .run(|call| Box::pin(confirm_off(call))),
    Action::new("devices/drain", DEVICES, "Drain", "Permanently moves all its replicas to other devices.")
        .fields(&[DEVICE])
        .destructive()
        .in_rows_when(|subject| device_draining_is(&subject.poll.servers, subject.name, false))
        .prefill(|subject| Box::pin(offer_if(subject, device_draining_is, false)))
        .run(|call| Box::pin(drain_device(call, false))),
    Action::new("devices/keep", DEVICES, "Stop draining", "Replicas that have not moved yet stay on the device.")
        .fields(&[DEVICE])
        .in_rows_when(|subject| device_draining_is(&subject.poll.servers, subject.name, true))
        .prefill(|subject| Box::pin(offer_if(subject, device_draining_is, true)))
        .run(|call| Box::pin(drain_device(call, true))),
    Action::new(
        "devices/convert",
        DEVICES,
        "Convert",
        "Moves its metadata onto the device, so that it survives the loss of its server's boot disk. This prevents a \
         downgrade to 0.4.0 or older.",
    )
    .fields(&[DEVICE])
    .destructive()
    .in_rows_when(|subject| device_convertible_is(&subject.poll.servers, subject.name, true))
    .prefill(|subject| Box::pin(offer_if(subject, device_convertible_is, true)))
    .run(|call| Box::pin(convert_device(call))),
    Action::new("clients/approve", CLIENTS, "Approve", "Allows the client to use its mapped volumes.")
        .fields(&[CLIENT])
        .in_rows()
        .when(|subject| subject.cell("approved") != "yes")
        .run(|call| Box::pin(approve(call, true))),
    Action::new(
        "clients/disapprove",
        CLIENTS,
        "Revoke approval",
        "The client loses access to all volumes at once, and its applications get IO errors.",
    )
    .fields(&[CLIENT])
    .destructive()
    .in_rows()
    .when(|subject| subject.cell("approved") == "yes")
    .run(|call| Box::pin(approve(call, false))),
    Action::new(
        "cluster/transfer",
        FormLocation::List(List::Members),
        "Transfer leadership",
        "Makes another MDM the leader. Management requests pause briefly; IO continues.",
    )
    .fields(&[field("to", "New leader", FieldKind::Number).hint("An MDM's number; 0 picks the most up-to-date")])
    .prefill(|subject| Box::pin(async { Ok(successors(subject)) }))
    .run(|call| Box::pin(transfer(call))),
    Action::new(
        "cluster/acknowledge-loss",
        FormLocation::List(List::Members),
        "Acknowledge data loss",
        "Ends the findings about lost writes. Check or restore the volumes that they name first.",
    )
    .admin()
    .destructive()
    .when(|subject| subject.poll.status.has(Code::DataLost))
    .run(|call| Box::pin(acknowledge_loss(call))),
    Action::new(
        "alerts/acknowledge",
        FormLocation::Alert,
        "Acknowledge",
        "Shows others that you are handling this alert.",
    )
    .fields(&[field("alert", "Alert", FieldKind::Object)])
    .run(|call| Box::pin(acknowledge(call))),
];

fn is_paused(pools: &[PoolRow], name: &str) -> bool {
    let mut pools = pools.iter().filter_map(|row| row.pool.as_ref());
    pools.any(|pool| pool.name == name && pool.rebuild.as_ref().is_some_and(|policy| policy.paused))
}

async fn if_paused_is(subject: &Subject<'_>, paused: bool) -> Result<Prefill, ActionError> {
    let request = ListRequest { stale: false, name: subject.name.to_owned(), brief: false };
    let pools = mdm_read!(subject.viewer.caller, Admin.list_pools(request))?.pools;
    Ok(Prefill::offered_if(is_paused(&pools, subject.name) == paused))
}

/// Tests whether a state of the named server or device has the wanted value.
type ServerTest = fn(&[SdsRow], &str, bool) -> bool;

async fn offer_if(subject: &Subject<'_>, test: ServerTest, wanted: bool) -> Result<Prefill, ActionError> {
    Ok(Prefill::offered_if(test(subject.servers().await?, subject.name, wanted)))
}

/// A server that is still moving its replicas away for protected maintenance counts as in maintenance.
fn maintenance_is(servers: &[SdsRow], name: &str, wanted: bool) -> bool {
    let mut servers = servers.iter().filter_map(|row| row.sds.as_ref());
    servers.any(|sds| sds.name == name && sds.maintenance_since_ms.or(sds.protected_since_ms).is_some() == wanted)
}

fn any_device_draining_is(servers: &[SdsRow], name: &str, wanted: bool) -> bool {
    let named = servers.iter().filter(|row| row.sds.as_ref().is_some_and(|sds| sds.name == name));
    named.flat_map(|row| &row.devices).any(|device| device.draining_since_ms.is_some() == wanted)
}

fn device_draining_is(servers: &[SdsRow], id: &str, wanted: bool) -> bool {
    let id = id.parse().ok();
    let mut devices = servers.iter().flat_map(|row| &row.devices);
    devices.any(|device| Some(device.id) == id && device.draining_since_ms.is_some() == wanted)
}

fn device_convertible_is(servers: &[SdsRow], id: &str, wanted: bool) -> bool {
    let id = id.parse().ok();
    let mut devices = servers.iter().flat_map(|row| &row.devices);
    let in_data_dir = Some(MetadataLocation::DataDir);
    devices.any(|device| Some(device.id) == id && (device.metadata_location() == in_data_dir) == wanted)
}

fn successors(subject: &Subject<'_>) -> Prefill {
    let status = &subject.poll.status;
    let others = status.members.iter().filter(|member| member.id != status.leader && member.role != "learner");
    let others: Vec<_> = others.map(|member| (member.id.to_string(), format!("MDM {}", member.id))).collect();
    let any = ("0".to_owned(), "the most up-to-date".to_owned());
    Prefill::offered_if(!others.is_empty()).labelled_choices("to", [any].into_iter().chain(others))
}

async fn rebalance(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let request = RebalanceRequest { pool: params.text("pool")?, ..Default::default() };
    Ok(match caller.rebalance(request).await?.moves {
        0 => Done::new("The pool is already balanced."),
        moves => Done::new(format!("Rebalance started: {moves} replicas will move.")),
    })
}

async fn scrub(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let pool = params.text("pool")?;
    caller.start_scrub(StartScrubRequest { pool: pool.clone(), ..Default::default() }).await?;
    Ok(Done::new(format!("A scrub of pool {pool} was started.")))
}

async fn pause_rebuilds(Call { caller, params, .. }: Call<'_>, paused: bool) -> Result<Done, ActionError> {
    let pool = params.text("pool")?;
    let request = SetRebuildPolicyRequest { pool: pool.clone(), paused: Some(paused), ..Default::default() };
    caller.set_rebuild_policy(request).await?;
    Ok(Done::new(format!("Rebuilds of pool {pool} {}.", if paused { "are paused" } else { "were resumed" })))
}

async fn enter_maintenance(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let sds = params.text("server")?;
    let protected = params.choice("protected", "yes", "no")?;
    let request = MaintenanceRequest { sds: sds.clone(), protected, ..Default::default() };
    let reply = caller.enter_server_maintenance(request).await?;
    let mut text = match reply.entered {
        true => format!("Server {sds} is in maintenance and may be stopped."),
        false => format!("Server {sds} is entering maintenance: {} replicas must move first.", reply.copies_left),
    };
    if !reply.host_warning.is_empty() {
        text += &format!(" Keep the rest of its host running: {}.", reply.host_warning);
    }
    Ok(Done::new(text))
}

async fn exit_maintenance(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let sds = params.text("server")?;
    caller.exit_server_maintenance(MaintenanceRequest { sds: sds.clone(), ..Default::default() }).await?;
    Ok(Done::new(format!("Server {sds} has left maintenance.")))
}

async fn drain_server(call: Call<'_>, cancel: bool) -> Result<Done, ActionError> {
    drain(call, DrainRequest { sds: call.params.text("server")?, cancel, ..Default::default() }).await
}

async fn confirm_off(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("server")?;
    caller.confirm_off(ConfirmOffRequest { request: None, sds: vec![name.clone()] }).await?;
    Ok(Done::new(format!("Server {name} counts as switched off until it sends a heartbeat.")))
}

async fn drain_device(call: Call<'_>, cancel: bool) -> Result<Done, ActionError> {
    drain(call, DrainRequest { device_id: call.params.number("device")?, cancel, ..Default::default() }).await
}

async fn drain(call: Call<'_>, request: DrainRequest) -> Result<Done, ActionError> {
    let reply = call.caller.drain(request).await?;
    let waits =
        if reply.waits_for.is_empty() { String::new() } else { format!(" Waiting: {}.", reply.waits_for.join(", ")) };
    Ok(match reply.draining {
        true => Done::new(format!("Draining: {} replicas left to move.{waits}", reply.copies_left)),
        false => Done::new("The drain was cancelled."),
    })
}

async fn convert_device(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let device_id = params.number("device")?;
    // The MDM's reply does not say whether there was anything to convert.
    let before = mdm_read!(caller, Admin.list_sds(ListRequest::default()))?.sds;
    caller.convert_device(ConvertDeviceRequest { request: None, device_id }).await?;
    Ok(Done::new(conversion_message(&before, device_id)))
}

fn conversion_message(before: &[SdsRow], id: u32) -> String {
    let mut devices = before.iter().flat_map(|row| &row.devices);
    match devices.any(|device| device.id == id && device.metadata_location() == Some(MetadataLocation::Device)) {
        true => format!("Device {id} is already self-contained."),
        false => format!("The conversion of device {id} was started."),
    }
}

async fn approve(Call { caller, params, .. }: Call<'_>, approved: bool) -> Result<Done, ActionError> {
    let name = params.text("client")?;
    let request = ApproveSdcRequest { name: name.clone(), approved, ..Default::default() };
    let reply = caller.approve_client(request).await?;
    let message = format!("Client {name} is {}approved.", if approved { "" } else { "no longer " });
    Ok(Done::new(message + &pending_revocation_note(&reply)))
}

async fn transfer(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let to = params.mdm_id("to")?;
    let transfer = caller.transfer_leader(to).await?;
    let when = if transfer.was_leader { "already" } else { "now" };
    Ok(Done::new(format!("MDM {} is {when} the leader.", transfer.leader)))
}

async fn acknowledge_loss(Call { caller, .. }: Call<'_>) -> Result<Done, ActionError> {
    let status = mdm_read!(caller, Cluster.status(ClusterStatusRequest::default()))?;
    let Some(losses) = Losses::of(&status) else { return Ok(Done::new("No data loss is reported.")) };
    caller.acknowledge_losses(&losses).await?;
    Ok(Done::new(format!("Acknowledged: {}.", losses.causes.join("; "))))
}

async fn acknowledge(call: Call<'_>) -> Result<Done, ActionError> {
    // The role check needs the cluster, so skip it while the cluster is unresponsive: the alert about that outage must
    // be acknowledgeable too.
    if call.app.monitor.view().unresponsive.is_none() {
        call.recheck_role(UserRole::Operator).await?;
    }
    match call.app.monitor.acknowledge(call.params.number("alert")?, &call.viewer.name).await {
        true => Ok(Done::new("The alert was acknowledged.")),
        false => {
            Err(ActionError::InvalidValue("this alert is no longer open, so it needs no acknowledgement".to_owned()))
        }
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::{Device, DeviceMetadata};

    use super::*;

    #[test]
    fn no_conversion_is_announced_for_a_self_contained_device() {
        let device = |id, location: MetadataLocation| {
            let metadata = DeviceMetadata { location: location.into(), ..DeviceMetadata::default() };
            Device { id, metadata: Some(metadata), ..Device::default() }
        };
        let devices = vec![device(1, MetadataLocation::Device), device(2, MetadataLocation::DataDir)];
        let servers = [SdsRow { devices, ..SdsRow::default() }];
        assert_eq!(conversion_message(&servers, 1), "Device 1 is already self-contained.");
        assert_eq!(conversion_message(&servers, 2), "The conversion of device 2 was started.");
    }
}
