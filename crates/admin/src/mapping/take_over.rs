//! Makes one client the only one that can use a volume (safety rule S38).

use std::time::Duration;

use pflex_proto::{id_in_place_of_name::by_id, pb};

use super::REVOKED_WITHIN_MS;
use crate::{Admin, MdmError};

/// Whether the volume is mapped to `client`, and no server accepts the IO of another.
pub fn is_sole_client(volume: &pb::Volume, client: u32) -> bool {
    matches!(&volume.mappings[..], [only] if only.sdc_id == client)
        && volume.revocations.iter().all(|it| it.sdc_id == client)
}

impl Admin {
    /// Revokes the other mappings that `volume` lists, waits until no server accepts the IO of any former client, and
    /// maps the volume to `client`. An existing mapping keeps its access. The timeouts limit each call, not the wait.
    ///
    /// It is refused if the mappings have changed since `volume` was read. Revoking newer ones too would let two
    /// callers displace each other without end.
    pub async fn take_over(
        &self,
        volume: &pb::Volume,
        client: u32,
        access: pb::Access,
    ) -> Result<pb::Volume, MdmError> {
        // Asked first, because an unmap makes upgraded MDMs begin their record.
        let has_record = self.properties(pb::EntityKind::Volume, &by_id(volume.id)).await?.records_revocations;
        let others: Vec<_> = volume.mappings.iter().map(|it| it.sdc_id).filter(|id| *id != client).collect();
        self.unmap_and_fence(volume.id, &others).await?;
        let own = volume.mappings.iter().find(|it| it.sdc_id == client);
        let request = pb::MapVolumeIfRequest {
            volume: by_id(volume.id),
            sdc: by_id(client),
            access: own.map_or(access.into(), |own| own.access),
            exclusive: true,
            exists: Some(own.is_some()),
            ..Default::default()
        };
        let mapped = self.map_volume_if(request).await?.volume.unwrap_or_default();
        // The MDM holds back only a new mapping, and only for a revocation that it has recorded.
        if has_record {
            self.fence(volume.id).await?;
        } else {
            self.await_servers(volume.id, Duration::from_millis(REVOKED_WITHIN_MS), 0).await;
        }
        Ok(mapped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_mapping_or_its_pending_revocation_is_a_second_client() {
        let is_sole = |mapped: &[u32], revoked: &[u32]| {
            let mappings = mapped.iter().map(|&sdc_id| pb::Mapping { sdc_id, ..Default::default() }).collect();
            let revocations = revoked.iter().map(|&sdc_id| pb::Revocation { sdc_id, ..Default::default() }).collect();
            is_sole_client(&pb::Volume { mappings, revocations, ..Default::default() }, 1)
        };
        assert!(is_sole(&[1], &[]) && is_sole(&[1], &[1]));
        assert!(!is_sole(&[], &[]) && !is_sole(&[2], &[]) && !is_sole(&[1, 2], &[]) && !is_sole(&[1], &[2]));
    }
}
