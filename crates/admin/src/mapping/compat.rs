//! Fencing beside release 0.4.0, whose MDMs do not record revocations. As that release's CSI driver does, callers keep
//! them in `csi_fence`: [`UNMAPPING`] before the change, then the log time by which the tokens have expired.

use std::time::Duration;

use pflex_proto::{
    id_in_place_of_name::by_id,
    pb::{Attributes, EntityKind},
};

use crate::{Admin, MdmError};

const UNMAPPING: &str = "unmapping";
/// The MDM's `REVOKED_WITHIN_MS`: no IO token is valid for longer after its revocation.
pub const REVOKED_WITHIN_MS: u64 = 70_000;

impl Admin {
    /// Call it before revoking access, so that [`fence`](Self::fence) also waits if the MDMs keep no record.
    pub async fn mark_for_old_mdms(&self, volume: u64) -> Result<(), MdmError> {
        if self.properties(EntityKind::Volume, &by_id(volume)).await?.records_revocations {
            return Ok(());
        }
        self.set_mark(volume, UNMAPPING.to_owned()).await
    }

    pub(super) async fn await_mark(&self, volume: u64) -> Result<(), MdmError> {
        let Some(mark) = self.attributes(EntityKind::Volume, volume).await?.csi_fence else { return Ok(()) };
        let now = self.status().await?.log_time_ms;
        let until = deadline(mark.parse().ok(), now);
        self.set_mark(volume, until.to_string()).await?;
        // A repeated call must not restart the wait for the grace.
        let revoked_by = until.saturating_sub(REVOKED_WITHIN_MS);
        self.await_servers(volume, Duration::from_millis(until.saturating_sub(now)), revoked_by).await;
        self.set_mark(volume, String::new()).await
    }

    async fn set_mark(&self, volume: u64, value: String) -> Result<(), MdmError> {
        self.set_attributes(EntityKind::Volume, volume, Attributes { csi_fence: Some(value), ..Attributes::default() })
            .await
    }
}

/// Caps the deadline at [`REVOKED_WITHIN_MS`] from now, because a restore from a backup can set log time back.
fn deadline(recorded: Option<u64>, now: u64) -> u64 {
    recorded.unwrap_or(u64::MAX).min(now.saturating_add(REVOKED_WITHIN_MS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deadline_is_kept_and_an_unknown_or_impossible_one_becomes_the_bound() {
        assert_eq!(deadline(Some(5_000), 1_000), 5_000);
        assert_eq!(deadline(None, 1_000), 71_000);
        assert_eq!(deadline(Some(900_000), 1_000), 71_000);
    }
}
