//! Unmapping, and fencing: the wait until a client can no longer use the access that it has lost (safety rule S20).
//!
//! The MDM records a pending revocation with the volume, and maps it to no other client meanwhile. So a caller that
//! stops waiting endangers nothing, and any other can take up the wait.

mod compat;
mod take_over;

use std::time::Duration;

use pflex_proto::{grpc_error_status::Reason, id_in_place_of_name::by_id, pb};

pub use self::{compat::REVOKED_WITHIN_MS, take_over::is_sole_client};
use crate::{Admin, MdmError, mdm_read, mdm_write};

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
        mdm_write!(self, Admin.unmap_volume(request))
    }

    /// Like [`unmap`](Self::unmap), but succeeds if the mapping no longer exists.
    pub async fn ensure_unmapped(&self, volume: u64, client: u32) -> Result<(), MdmError> {
        unless_deleted(self.unmap(&by_id(volume), &by_id(client)).await.map(drop))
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

    /// Waits until the revocation of this reply is in force, at most for its [`pending`] time.
    pub async fn await_revocation(&self, reply: &pb::MappingReply) {
        if let Some(left) = pending(reply) {
            self.await_servers(reply.volume.as_ref().map_or(0, |volume| volume.id), left).await;
        }
    }

    /// Errors only prolong the wait, because the tokens expire after `left` in any case.
    async fn await_servers(&self, volume_id: u64, left: Duration) {
        let mut request = pb::AwaitRevocationRequest { volume_id, revision: 0 };
        let confirmation = async {
            loop {
                match mdm_read!(self, Properties.await_revocation(request)) {
                    Ok(reply) if reply.waiting_for.is_empty() => return,
                    Ok(reply) => request.revision = reply.revision,
                    Err(error) => {
                        tracing::debug!("cannot ask whether the servers have confirmed a revocation: {error}")
                    }
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(left, confirmation).await.unwrap_or_default();
    }
}

fn unless_deleted(result: Result<(), MdmError>) -> Result<(), MdmError> {
    result.or_else(|error| if error.reason() == Some(Reason::NotFound) { Ok(()) } else { Err(error) })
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
