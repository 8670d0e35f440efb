//! `pflex volume resize --wait`: waits until the kernel of this host has a volume's new size.

use std::time::Instant;

use pflex_attach::{Paths, client_dirs_of};
use pflex_proto::{
    id_in_place_of_name::by_id,
    pb::{Attachment, Volume},
};

use super::{
    attachment::RETRY_INTERVAL,
    has_device,
    host_client::{HostClient, IDENTIFY_TIMEOUT},
};
use crate::{
    base::{
        error::{Exit, Failure},
        units::{format_duration, format_size},
    },
    cli::{cluster, env::CommandEnv},
    connection::{
        session::{Freshness, Session},
        status::fetch_status,
    },
    host::attach_service::AttachService,
};

/// The wait of one resize.
pub(in crate::cli) struct SizeWait<'a> {
    what: &'a str,
    service: AttachService,
}

impl<'a> SizeWait<'a> {
    /// Call it before the resize, because it fails without root.
    pub(in crate::cli) fn new(env: &CommandEnv, what: &'a str) -> Result<Self, Failure> {
        Ok(Self { what, service: super::service(env, &format!("{what} with --wait"))? })
    }

    /// Returns at once if the volume has no working device here.
    pub(in crate::cli) async fn run(&self, session: &Session, volume: &Volume) -> Result<(), Failure> {
        let deadline = Instant::now() + session.timeout();
        let is_behind =
            |it: &Attachment| has_device(it) && it.volume_id == volume.id && it.size_bytes != volume.size_bytes;
        for attachment in self.service.list(self.what).await?.into_iter().filter(is_behind) {
            if is_of_other_cluster(session, &attachment).await {
                continue;
            }
            let is_it = |it: &Attachment| it.path == attachment.path && is_behind(it);
            while let Some(behind) = self.service.list(self.what).await?.into_iter().find(is_it) {
                if Instant::now() >= deadline {
                    let waited = format_duration(session.timeout());
                    let size = format_size(behind.size_bytes);
                    let why = format!("{}: it is resized, but after {waited} {} has {size}", self.what, behind.path);
                    return Err(Failure::new(Exit::TimedOut, why).remedy("see `pflex volume attachments`"));
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
        Ok(())
    }
}

/// Volume ids repeat between clusters. False if it is unknown.
async fn is_of_other_cluster(session: &Session, attachment: &Attachment) -> bool {
    let differs = async {
        let dir = client_dirs_of(&Paths::from_env(), &attachment.volume).ok()?.pop()?;
        let theirs = HostClient::in_dir(dir).ask(&by_id(attachment.volume_id), IDENTIFY_TIMEOUT).await.ok()?.cluster?;
        let status = fetch_status(session, Freshness::Stale).await.ok()?;
        Some(theirs.to_string() != cluster::cluster_id(&status))
    };
    differs.await.unwrap_or(false)
}
