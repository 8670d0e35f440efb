//! Executes console actions with the user's own login token, so that the console cannot exceed the user's permissions.

use pflex_common::input::{NewSize, VolumeSize};
use pflex_proto::pb::{
    ApproveSdcRequest, CreateVolumeRequest, DeleteRequest, DrainRequest, ListRequest, MaintenanceRequest, MappingReply,
    RebalanceRequest, ResizeVolumeRequest, SetRebuildPolicyRequest, StartScrubRequest, TransferLeaderRequest,
    UnmapVolumeRequest, WhoAmIRequest, admin_client::AdminClient, cluster_client::ClusterClient,
    topology_client::TopologyClient, users_client::UsersClient, work_client::WorkClient,
};

use super::{
    ActionError, ActionParams,
    definitions::{Action, Verb},
};
use crate::{
    cluster::{mdm_read, mdm_write},
    login::Viewer,
    web::App,
};

/// Executes a console action and returns the success message for the user.
pub(super) async fn perform(
    action: &Action,
    app: &App,
    viewer: &Viewer,
    params: &ActionParams,
) -> Result<String, ActionError> {
    let caller = &viewer.caller;
    match action.verb {
        Verb::CreateVolume => {
            let (name, pool, size) = (params.text("name")?, params.text("pool")?, params.size::<VolumeSize>("size")?);
            let request =
                CreateVolumeRequest { name: name.clone(), pool, size_bytes: size.bytes, ..Default::default() };
            mdm_write!(caller, AdminClient.create_volume(request))?;
            Ok(format!("Volume {name} was created.{}", sentence(size.note())))
        }
        Verb::MapVolume => {
            let (volume, sdc) = (params.text("volume")?, params.text("client")?);
            let reply = super::mappings::map(viewer, params).await?;
            Ok(format!("Volume {volume} is mapped to {sdc}.{}", pending_revocation_note(&reply)))
        }
        Verb::UnmapVolume => {
            let (volume, sdc) = (params.text("volume")?, params.text("client")?);
            let message = format!("Volume {volume} is no longer mapped to {sdc}.");
            let request = UnmapVolumeRequest { volume, sdc, ..Default::default() };
            Ok(message + &pending_revocation_note(&mdm_write!(caller, AdminClient.unmap_volume(request))?))
        }
        Verb::LimitMapping => super::mappings::limit(viewer, params).await,
        Verb::ResizeVolume => {
            let (name, size) = (params.text("volume")?, params.size::<NewSize>("size")?);
            let found = mdm_read!(caller, AdminClient.list_volumes(ListRequest { stale: false, name: name.clone() }))?;
            let size_bytes = size.resolve(found.volumes.first().map_or(0, |volume| volume.size_bytes));
            let request = ResizeVolumeRequest { name: name.clone(), size_bytes, ..Default::default() };
            mdm_write!(caller, AdminClient.resize_volume(request))?;
            Ok(format!(
                "Volume {name} was resized to {}.{}",
                crate::formatting::size(size_bytes),
                sentence(size.note())
            ))
        }
        Verb::DeleteVolume => {
            let name = params.text("volume")?;
            if params.text("again")? != name {
                return Err(ActionError::InvalidValue(format!(
                    "the confirmation does not match “{name}”; nothing was deleted"
                )));
            }
            mdm_write!(caller, AdminClient.delete_volume(DeleteRequest { name: name.clone(), ..Default::default() }))?;
            Ok(format!("Volume {name} was deleted."))
        }
        Verb::Rebalance => {
            let request = RebalanceRequest { pool: params.text("pool")?, ..Default::default() };
            match mdm_write!(caller, TopologyClient.rebalance(request))?.moves {
                0 => Ok("The pool is already balanced.".to_owned()),
                moves => Ok(format!("Rebalance started: {moves} replicas will move.")),
            }
        }
        Verb::Scrub => {
            let pool = params.text("pool")?;
            mdm_write!(
                caller,
                TopologyClient.start_scrub(StartScrubRequest { pool: pool.clone(), ..Default::default() })
            )?;
            Ok(format!("A scrub of pool {pool} was started."))
        }
        Verb::PauseRebuild | Verb::ResumeRebuild => {
            let (pool, paused) = (params.text("pool")?, action.verb == Verb::PauseRebuild);
            let request = SetRebuildPolicyRequest { pool: pool.clone(), paused: Some(paused), ..Default::default() };
            mdm_write!(caller, WorkClient.set_rebuild_policy(request))?;
            Ok(format!("Rebuilds of pool {pool} {}.", if paused { "are paused" } else { "were resumed" }))
        }
        Verb::EnterMaintenance => {
            let (sds, protected) = (params.text("server")?, params.choice("protected", "yes", "no")?);
            let request = MaintenanceRequest { sds: sds.clone(), protected, ..Default::default() };
            let reply = mdm_write!(caller, TopologyClient.enter_maintenance(request))?;
            Ok(match reply.entered {
                true => format!("Server {sds} is in maintenance and may be stopped."),
                false => {
                    format!("Server {sds} is entering maintenance: {} replicas must move first.", reply.copies_left)
                }
            })
        }
        Verb::ExitMaintenance => {
            let sds = params.text("server")?;
            let request = MaintenanceRequest { sds: sds.clone(), ..Default::default() };
            mdm_write!(caller, TopologyClient.exit_maintenance(request))?;
            Ok(format!("Server {sds} has left maintenance."))
        }
        Verb::DrainServer | Verb::CancelServerDrain => {
            let cancel = action.verb == Verb::CancelServerDrain;
            drain(viewer, DrainRequest { sds: params.text("server")?, cancel, ..Default::default() }).await
        }
        Verb::DrainDevice | Verb::CancelDeviceDrain => {
            let cancel = action.verb == Verb::CancelDeviceDrain;
            drain(viewer, DrainRequest { device_id: params.number("device")?, cancel, ..Default::default() }).await
        }
        Verb::ApproveClient | Verb::DisapproveClient => {
            let (name, approved) = (params.text("client")?, action.verb == Verb::ApproveClient);
            let request = ApproveSdcRequest { name: name.clone(), approved, ..Default::default() };
            let reply = mdm_write!(caller, AdminClient.approve_sdc(request))?;
            let message = format!("Client {name} is {}approved.", if approved { "" } else { "no longer " });
            Ok(message + &pending_revocation_note(&reply))
        }
        Verb::TransferLeadership => {
            let reply =
                mdm_read!(caller, ClusterClient.transfer_leader(TransferLeaderRequest { to: params.number("to")? }))?;
            Ok(format!("MDM {} is now the leader.", reply.leader))
        }
        Verb::Acknowledge => {
            // The role check needs the cluster, so skip it while the cluster is unresponsive: the alert about that
            // outage must be acknowledgeable too.
            if app.monitor.view().unresponsive.is_none() {
                recheck_role(action, viewer).await?;
            }
            match app.monitor.acknowledge(params.number("alert")?, &viewer.name).await {
                true => Ok("The alert was acknowledged.".to_owned()),
                false => Err(ActionError::InvalidValue(
                    "this alert is no longer open, so it needs no acknowledgement".to_owned(),
                )),
            }
        }
        Verb::Notifications(verb) => {
            recheck_role(action, viewer).await?;
            super::notification_channels::perform(verb, app, params).await
        }
        Verb::Snapshots(verb) => super::snapshots::perform(verb, viewer, params).await,
        Verb::UndeleteVolume => super::snapshots::undelete(viewer, params).await,
        Verb::Schedules(verb) => super::schedules::perform(verb, viewer, params).await,
        Verb::Accounts(verb) => super::users_and_keys::perform(verb, viewer, params).await,
    }
}

/// Rechecks the user's role with the cluster before a console-local action, because the session's role dates from
/// login.
async fn recheck_role(action: &Action, viewer: &Viewer) -> Result<(), ActionError> {
    let me = mdm_read!(viewer.caller, UsersClient.who_am_i(WhoAmIRequest {}))?;
    if me.role() >= action.role { Ok(()) } else { Err(ActionError::InsufficientRole) }
}

async fn drain(viewer: &Viewer, request: DrainRequest) -> Result<String, ActionError> {
    let reply = mdm_write!(viewer.caller, TopologyClient.drain(request))?;
    let waits =
        if reply.waits_for.is_empty() { String::new() } else { format!(" Waiting: {}.", reply.waits_for.join(", ")) };
    Ok(match reply.draining {
        true => format!("Draining: {} replicas left to move.{waits}", reply.copies_left),
        false => "The drain was cancelled.".to_owned(),
    })
}

/// Formats an optional note as a sentence to append to an action's success message.
fn sentence(note: Option<String>) -> String {
    note.map(|note| format!(" {note}.")).unwrap_or_default()
}

/// Warns that some storage servers have not confirmed a mapping's revocation and may still accept its IO; empty if none
/// is pending.
fn pending_revocation_note(reply: &MappingReply) -> String {
    if reply.pending_until_log_ms <= reply.log_time_ms {
        return String::new();
    }
    let left = crate::formatting::duration(reply.pending_until_log_ms - reply.log_time_ms + 999);
    format!(" {} could not be notified and may still accept IO for up to {left}.", reply.waiting_for.join(", "))
}
