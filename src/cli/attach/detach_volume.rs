//! `pflex volume detach`: removes the device, and the mapping if `attach` made it.

use std::time::Duration;

use pflex_proto::{
    id_in_place_of_name::by_id,
    pb::{Attachment, DetachRequest, UnmapVolumeRequest, admin_client::AdminClient},
};

use super::{
    DetachArgs,
    host_client::{self, HostClient},
};
use crate::{
    cli::CommandEnv,
    error::{Exit, Failure},
    mdm_client::{Session, mdm_write},
};

/// How long the client has to name its cluster. A frozen client must not hold up `detach --force`.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(1);

pub(in crate::cli) async fn detach(args: DetachArgs, env: &CommandEnv) -> Result<(), Failure> {
    let DetachArgs { volume, force } = args;
    let what = format!("detach volume {volume}");
    let reply = super::service(env, &what)?.detach(&what, &DetachRequest { volume: volume.clone(), force }).await?;
    let Some(attachment) = reply.detached else {
        eprintln!("volume {volume} is not attached on this host");
        return Ok(());
    };
    eprintln!("volume {volume} is detached");
    if attachment.owns_mapping
        && let Err(failure) = remove_mapping(env, HostClient::in_dir(reply.client_dir.into()), &attachment).await
    {
        warn_still_mapped(&volume, &attachment.client, &failure);
    }
    Ok(())
}

async fn remove_mapping(env: &CommandEnv, client: HostClient, attachment: &Attachment) -> Result<(), Failure> {
    let running = client.ask(&by_id(attachment.volume_id), IDENTIFY_TIMEOUT).await;
    let session = client.session(env, running.ok().and_then(|running| running.cluster))?;
    unmap(&host_client::for_optional_step(&session).await?, attachment.volume_id, &attachment.client).await
}

/// Unmaps the volume; succeeds if the mapping no longer exists. No device uses the mapping, so there is no need to wait
/// for unreachable servers to revoke it.
pub(super) async fn unmap(session: &Session, volume_id: u64, client: &str) -> Result<(), Failure> {
    let request = UnmapVolumeRequest { request: None, volume: by_id(volume_id), sdc: client.to_owned() };
    match mdm_write!(session, "unmap it", AdminClient.unmap_volume(request)) {
        Err(failure) if failure.exit() != Exit::NotFound => Err(failure),
        Ok(_) | Err(_) => Ok(()),
    }
}

pub(super) fn warn_still_mapped(volume: &str, client: &str, failure: &Failure) {
    let why = failure.without_remedy();
    eprintln!("warning: volume {volume} stays mapped to {client} ({why}); run `pflex volume unmap {volume} {client}`");
}
