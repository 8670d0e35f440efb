//! Attaching on a host that has lost the volume, and may not know it yet.
//!
//! **Invariant:** the volume is mapped again only after the client has dropped its former mapping, and the former
//! device has failed. Otherwise that device would be returned, or a new one would be made under the former mapping.

use std::time::Instant;

use pflex_proto::{id_in_place_of_name::by_id, pb::Attachment};

use super::{
    attachment::{Attach, RETRY_INTERVAL, Target},
    has_device,
    host_client::{self, HostClient, IDENTIFY_TIMEOUT, OPTIONAL_STEP_TIMEOUT},
};
use crate::base::error::{Exit, Failure};

impl Attach<'_> {
    /// Whether the attachment's mapping is known to be gone. The MDMs are asked too, but need not answer.
    pub(super) async fn is_revoked(&self, client: &HostClient, attachment: &Attachment) -> bool {
        let volume = by_id(attachment.volume_id);
        let running = client.ask(&volume, IDENTIFY_TIMEOUT).await.ok();
        if running.as_ref().is_some_and(|it| !it.may_be_mapped) {
            return true;
        }
        let is_unmapped = async {
            let session = client.session(self.env, running.as_ref().and_then(|it| it.cluster))?;
            let session = host_client::for_optional_step(&session).await?;
            let name = running.as_ref().map_or(&attachment.client, |it| &it.name);
            let sdc = client.find_record(&session, self.what, name).await?;
            let mappings = self.find_volume(&session, &volume).await?.mappings;
            Ok::<_, Failure>(mappings.iter().all(|mapping| mapping.sdc_id != sdc.id))
        };
        matches!(tokio::time::timeout(OPTIONAL_STEP_TIMEOUT, is_unmapped).await, Ok(Ok(true)))
    }

    /// If the volume is not mapped to this host's client, waits until the client and the attach service know that.
    pub(super) async fn await_revocation_here(&self, target: &mut Target) -> Result<(), Failure> {
        let deadline = Instant::now() + super::timeout(self.env);
        while target.own_mapping().is_none() && !self.has_noticed(target).await? {
            if Instant::now() >= deadline {
                let client = &target.sdc.name;
                let why = format!("{}: client {client} has not learned that it has lost the volume", self.what);
                return Err(Failure::new(Exit::Unreachable, why).remedy("check that the client can reach the MDMs"));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
            // Another command on this host may have mapped it meanwhile.
            target.volume = self.find_volume(&target.session, &by_id(target.volume.id)).await?;
        }
        Ok(())
    }

    async fn has_noticed(&self, Target { volume, client, was_attached, .. }: &Target) -> Result<bool, Failure> {
        let running = client.ask(&by_id(volume.id), super::timeout(self.env)).await;
        let Some(running) = running.ok().filter(|it| !it.may_be_mapped) else { return Ok(false) };
        let is_stale = |it: &Attachment| has_device(it) && it.volume_id == volume.id && it.client == running.name;
        Ok(!was_attached || !self.service.list(self.what).await?.iter().any(is_stale))
    }
}
