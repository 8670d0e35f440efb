//! Mappings, and fencing: the wait until a client can no longer use the access that it has lost (safety rule S20).
//!
//! The MDM records a pending revocation with the volume, and maps it to no other client meanwhile. So a caller that
//! stops waiting endangers nothing, and any other can take up the wait.

mod compat;
mod grant;
mod take_over;

use std::time::Duration;

use pflex_proto::{grpc_error_status::Reason, id_in_place_of_name::by_id, pb};
use tokio::sync::watch;

pub use self::{compat::REVOKED_WITHIN_MS, take_over::is_sole_client};
use crate::{
    Admin, MdmError, mdm_read,
    operation::{is_not_found, refusal},
};

/// Avoids a busy loop: the MDM answers at once if all pending servers are down.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns how long an unreachable server may still grant the revoked access; `None` if none may.
pub fn pending(reply: &pb::MappingReply) -> Option<Duration> {
    let ms = reply.pending_until_log_ms.saturating_sub(reply.log_time_ms);
    (ms > 0).then(|| Duration::from_millis(ms))
}

impl Admin {
    /// Removes a mapping; its revocation may still be [`pending`]. Both arguments are names or `id:N`.
    pub async fn unmap(&self, volume: &str, client: &str) -> Result<pb::MappingReply, MdmError> {
        let request = pb::UnmapVolumeRequest { request: None, volume: volume.to_owned(), sdc: client.to_owned() };
        write_once!(self, Admin.unmap_volume(request))
    }

    /// Like [`unmap`](Self::unmap), but succeeds if the mapping no longer exists.
    pub async fn ensure_unmapped(&self, volume: u64, client: u32) -> Result<(), MdmError> {
        match self.unmap(&by_id(volume), &by_id(client)).await {
            Err(error) if is_not_found(&error) => self.refuse_outside_client(volume, client).await,
            result => result.map(drop),
        }
    }

    /// Fails if the volume is mapped to this client, and the client is outside the caller's project. The MDM calls such
    /// a client "not found", like a deleted one, but it keeps its access.
    pub async fn refuse_outside_client(&self, volume: u64, client: u32) -> Result<(), MdmError> {
        match self.clients(&by_id(client)).await {
            Err(error) if is_not_found(&error) => {}
            result => return result.map(drop),
        }
        // Read second: a deleted client has no mappings.
        match self.volume(&by_id(volume)).await {
            Ok(pb::Volume { name, mappings, .. }) if mappings.iter().any(|it| it.sdc_id == client) => {
                let why = format!(
                    "volume {name} stays mapped to client {}, which is outside the project; have an administrator \
                     unmap it, or assign the client to the project",
                    by_id(client)
                );
                Err(refusal(Reason::NotAllowed, why))
            }
            result => unless_deleted(result.map(drop)),
        }
    }

    /// Unmaps the volume from these clients, and waits for that and for its earlier revocations.
    pub async fn unmap_and_fence(&self, volume: u64, clients: &[u32]) -> Result<(), MdmError> {
        self.begin_fence(volume, clients).await?;
        self.fence(volume).await
    }

    /// Unmaps the volume from these clients, so that [`fence`](Self::fence) waits for that.
    pub async fn begin_fence(&self, volume: u64, clients: &[u32]) -> Result<(), MdmError> {
        if !clients.is_empty() {
            unless_deleted(self.mark_for_old_mdms(volume).await)?;
        }
        for &client in clients {
            self.ensure_unmapped(volume, client).await?;
        }
        Ok(())
    }

    /// Waits until the revocations that the volume has now have ended, whoever began them.
    pub async fn fence(&self, volume: u64) -> Result<(), MdmError> {
        let wait = async {
            self.await_mark(volume).await?;
            let pb::Volume { name, mut revocations, .. } = self.volume(&by_id(volume)).await?;
            if !revocations.is_empty() {
                tracing::warn!("volume {name} is not fenced yet: a server has not confirmed the revocation");
            }
            while !revocations.is_empty() {
                tokio::time::sleep(POLL_INTERVAL).await;
                let now = self.volume(&by_id(volume)).await?.revocations;
                revocations.retain(|old| now.iter().any(|it| it.sdc_id == old.sdc_id));
            }
            Ok(())
        };
        unless_deleted(wait.await)
    }

    /// Waits until the revocation of this reply is in force, which usually takes its [`pending`] time.
    pub async fn await_revocation(&self, reply: &pb::MappingReply) {
        if let Some(left) = pending(reply) {
            self.await_servers(reply.volume.as_ref().map_or(0, |volume| volume.id), left, reply.log_time_ms).await;
        }
    }

    /// The tokens expire after `left` in any case, but only the leader knows when their grace is over. They were
    /// revoked by `log_time_ms`; 0 means now.
    async fn await_servers(&self, volume_id: u64, left: Duration, log_time_ms: u64) {
        let mut request = pb::AwaitRevocationRequest { volume_id, revision: 0, log_time_ms };
        let has_grace = watch::Sender::new(true);
        let mut has_explained = false;
        let confirmation = async {
            loop {
                match mdm_read!(self, Properties.await_revocation(request)) {
                    Ok(reply) if reply.waiting_for.is_empty() => return,
                    Ok(reply) => {
                        request.revision = reply.revision;
                        request.log_time_ms = reply.log_time_ms;
                        has_grace.send_replace(reply.grace.is_some());
                        if let Some(why) = reply.grace.filter(|why| !why.is_empty() && !has_explained) {
                            tracing::warn!("{why}");
                            has_explained = true;
                        }
                    }
                    Err(error) => {
                        tracing::debug!("cannot ask whether the servers have confirmed a revocation: {error}")
                    }
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let expiry = async {
            tokio::time::sleep(left.min(Duration::from_millis(REVOKED_WITHIN_MS))).await;
            drop(has_grace.subscribe().wait_for(|has_grace| !has_grace).await);
        };
        tokio::select! {
            () = confirmation => {}
            () = expiry => {}
        }
    }
}

fn unless_deleted(result: Result<(), MdmError>) -> Result<(), MdmError> {
    result.or_else(|error| if is_not_found(&error) { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_pending_once_the_tokens_have_expired() {
        let reply = |until, now| pb::MappingReply {
            pending_until_log_ms: until,
            log_time_ms: now,
            ..pb::MappingReply::default()
        };
        assert_eq!(pending(&reply(0, 500)), None);
        assert_eq!(pending(&reply(400, 500)), None);
        assert_eq!(pending(&reply(1_500, 500)), Some(Duration::from_secs(1)));
    }
}
