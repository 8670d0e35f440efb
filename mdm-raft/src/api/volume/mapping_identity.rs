//! Decides whether a `map volume` command records the mapping's identity.
//!
//! Recording it needs command version 9, which older MDMs halt on and whose first use rules out a downgrade. So it is
//! left out during a rolling upgrade, and where no earlier access can be mistaken for the new one.

use pflex_proto::{
    ids::{SdcId, VolumeEpoch, VolumeId},
    pb::EntityKind,
};
use tonic::Status;

use crate::{
    api::Api,
    command::{Body, MAPPING_IDENTITY_VERSION, proto},
    state::{State, model::Access},
};

impl Api {
    /// Sets `records_identity` in a command that maps a volume, if that is needed and all MDMs support it.
    pub(super) async fn with_mapping_identity(&self, mut body: Body) -> Result<Body, Status> {
        if let Body::MapVolume(proto::MapVolume { volume, sdc, access, records_identity, .. })
        | Body::MapVolumeIf(proto::MapVolumeIf { volume, sdc, access, records_identity, .. }) = &mut body
        {
            let writes = *access != proto::Access::ReadOnly as i32;
            let is_wanted = |state: &State| {
                state.position().command_version_used >= MAPPING_IDENTITY_VERSION
                    || follows_revocation(state, volume, sdc, writes) == Some(true)
            };
            *records_identity = self.read(false, is_wanted).await?.1
                && self.require_command_version(MAPPING_IDENTITY_VERSION).await.is_ok();
        }
        Ok(body)
    }
}

/// Whether a mapping would grant new access to a volume whose tokens have ever been revoked. `None` if the volume or
/// the client does not exist.
fn follows_revocation(state: &State, volume: &str, sdc: &str, writes: bool) -> Option<bool> {
    let volume = state.volume(VolumeId(state.entity(EntityKind::Volume, volume)?.id))?;
    let sdc = SdcId(u32::try_from(state.entity(EntityKind::Sdc, sdc)?.id).ok()?);
    let is_new = state.mapping(volume.id, sdc).is_none_or(|before| writes && before.access == Access::ReadOnly);
    Some(is_new && volume.epoch > VolumeEpoch(1))
}
