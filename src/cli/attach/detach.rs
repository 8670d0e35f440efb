//! `pflex volume detach`: removes the device, and the mapping if `attach` made it.

use pflex_admin::mdm_read;
use pflex_attach::{Paths, client_dirs_of};
use pflex_proto::{id_in_place_of_name::by_id, pb::DetachRequest};

use super::{
    DetachArgs,
    host_client::{self, HostClient, IDENTIFY_TIMEOUT},
};
use crate::{
    base::error::{Exit, Failure},
    cli::{cluster, env::CommandEnv},
    connection::{
        lists::list_named,
        session::{Freshness, Session},
        status::fetch_status,
    },
};

pub(in crate::cli) async fn detach(args: DetachArgs, env: &CommandEnv) -> Result<(), Failure> {
    let DetachArgs { volume, force } = args;
    let what = format!("detach volume {volume}");
    let service = super::service(env, &what)?;
    let cluster_id = match selected_cluster(env, &what, &volume).await {
        Err(failure) if env.target.has_flag() || !is_of_selected_cluster(env, &volume) => {
            return Err(failure.remedy("omit --context, --mdm and their variables to detach it from any cluster"));
        }
        // A variable in the environment must not prevent a detach during an outage.
        selected => selected.ok().flatten(),
    };
    let scope = if cluster_id.is_some() { " from the selected cluster" } else { "" };
    let request = DetachRequest { volume: volume.clone(), force, cluster_id: cluster_id.unwrap_or_default() };
    let reply = service.detach(&what, &request).await?;
    let Some(attachment) = reply.detached else {
        eprintln!("volume {volume} is not attached on this host{scope}");
        return Ok(());
    };
    let client = HostClient::in_dir(reply.client_dir.into());
    let running = client.ask(&by_id(attachment.volume_id), IDENTIFY_TIMEOUT).await.ok();
    // The volume may have been renamed since it was attached, and another volume may have its former name.
    let current = running.as_ref().and_then(|it| it.volume.as_ref()).map_or(&volume, |mapped| &mapped.name);
    if *current == volume || *current == attachment.volume {
        eprintln!("volume {volume} is detached");
    } else {
        eprintln!("volume {current}, which was attached as {}, is detached", attachment.volume);
    }
    if attachment.owns_mapping {
        // The client may have been restarted under a new name.
        let name = running.as_ref().map(|it| &it.name).or(client.name.as_ref()).unwrap_or(&attachment.client);
        let cluster = running.as_ref().and_then(|it| it.cluster);
        let removal =
            async { remove_mapping(&client.session(env, cluster)?, (&client, name), attachment.volume_id).await };
        if let Err(failure) = removal.await {
            warn_still_mapped(current, name, &failure);
        }
    }
    Ok(())
}

/// Returns the id of the cluster that a flag or variable selects. Its client on this host is asked first, because that
/// needs neither a login nor a running MDM.
async fn selected_cluster(env: &CommandEnv, what: &str, volume: &str) -> Result<Option<String>, Failure> {
    let Some(members) = env.target.members_under_sudo()?.filter(|_| env.target.is_explicit()) else { return Ok(None) };
    let clients = host_client::find(env, what, None).unwrap_or_default();
    if let Some(client) = clients.iter().find(|client| client.uses_any(&members))
        && let Some(cluster) = client.ask(volume, IDENTIFY_TIMEOUT).await.ok().and_then(|running| running.cluster)
    {
        return Ok(Some(cluster.to_string()));
    }
    let session = host_client::for_optional_step(&env.session()?).await?;
    let status = fetch_status(&session, Freshness::Stale).await?;
    Ok(Some(cluster::cluster_id(&status)))
}

/// Whether the client through which the volume is attached is configured with one of the selected MDMs.
fn is_of_selected_cluster(env: &CommandEnv, volume: &str) -> bool {
    let Ok(Some(members)) = env.target.members_under_sudo() else { return false };
    client_dirs_of(&Paths::from_env(), volume)
        .is_ok_and(|dirs| dirs.into_iter().all(|dir| HostClient::in_dir(dir).uses_any(&members)))
}

async fn remove_mapping(session: &Session, (client, name): (&HostClient, &str), volume_id: u64) -> Result<(), Failure> {
    // Fails early if no MDM answers. Otherwise the whole timeout applies: nothing else would remove the mapping.
    host_client::for_optional_step(session).await?;
    let what = "unmap it";
    let fresh = Freshness::Linearizable;
    let failure = match client.find_record(session, what, name).await {
        Ok(sdc) => return unmap(session, volume_id, sdc.id).await,
        Err(failure) if failure.exit() == Exit::NotFound => failure,
        Err(failure) => return Err(failure),
    };
    // The client was deleted, or renamed and does not answer. Only in the second case can its mapping remain.
    match mdm_read!(session, what, fresh, Admin.list_volumes(list_named(fresh, &by_id(volume_id)))) {
        Ok(reply) if reply.volumes.iter().all(|volume| volume.mappings.is_empty()) => Ok(()),
        Err(deleted) if deleted.exit() == Exit::NotFound => Ok(()),
        Ok(_) | Err(_) => Err(failure),
    }
}

/// Unmaps the volume; succeeds if the mapping no longer exists. No device uses the mapping, so there is no need to wait
/// for unreachable servers to revoke it.
pub(super) async fn unmap(session: &Session, volume_id: u64, sdc_id: u32) -> Result<(), Failure> {
    session.leader().await?.ensure_unmapped(volume_id, sdc_id).await.map_err(session.unchanged("unmap it"))
}

pub(super) fn warn_still_mapped(volume: &str, client: &str, failure: &Failure) {
    let why = failure.without_remedy();
    eprintln!("warning: volume {volume} stays mapped to {client} ({why}); run `pflex volume unmap {volume} {client}`");
}
