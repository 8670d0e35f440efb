//! Decides whether a `map volume` command records the mapping's identity.
//!
//! Recording it needs command version 9, which older MDMs halt on and whose first use rules out a downgrade. So it is
//! left out during a rolling upgrade, and before that first use also where no attached device can mistake the new
//! access for an earlier one.

use std::time::Duration;

use pflex_mdm_core::{
    command::{Body, MAPPING_IDENTITY_VERSION, proto},
    state::{
        State,
        model::{Access, Component, Kind},
    },
};
use pflex_proto::{
    ids::{SdcId, VolumeEpoch, VolumeId},
    pb::EntityKind,
};
use tonic::Status;

use super::mappings::Mappings;
use crate::api::Call;

/// An older health report may predate an attachment. Clients report every 10 s, and at once when they get their first.
const MAX_REPORT_AGE: Duration = Duration::from_secs(15);

impl Mappings {
    /// Sets `records_identity` in a command that maps a volume, if that is needed and all MDMs support it.
    pub(super) async fn with_mapping_identity(&self, call: &Call, mut body: Body) -> Result<Body, Status> {
        if let Body::MapVolume(proto::MapVolume { volume, sdc, access, records_identity, .. })
        | Body::MapVolumeIf(proto::MapVolumeIf { volume, sdc, access, records_identity, .. }) = &mut body
        {
            let writes = *access != proto::Access::ReadOnly as i32;
            let is_wanted = |state: &State| {
                state.position().command_version_used >= MAPPING_IDENTITY_VERSION
                    || follows_revocation(state, volume, sdc, writes).is_some_and(|sdc| self.may_have_attachments(sdc))
            };
            *records_identity = call.inspect(false, is_wanted).await?.1
                && self.mdm.members().require_command_version(MAPPING_IDENTITY_VERSION).await.is_ok();
        }
        Ok(body)
    }

    fn may_have_attachments(&self, sdc: SdcId) -> bool {
        let client = Component { kind: Kind::Sdc, id: sdc.0 };
        self.mdm.reports().silence(client).is_none_or(|silence| silence > MAX_REPORT_AGE)
            || self.mdm.reports().metrics_of(client).get("pflex.sdc.attachments").is_some_and(|count| *count > 0.0)
    }
}

/// Returns the client if the mapping would grant it new access to a volume whose tokens have ever been revoked.
fn follows_revocation(state: &State, volume: &str, sdc: &str, writes: bool) -> Option<SdcId> {
    let volume = state.volume(VolumeId(state.entity(EntityKind::Volume, volume)?.id))?;
    let sdc = SdcId(u32::try_from(state.entity(EntityKind::Sdc, sdc)?.id).ok()?);
    let is_new = state.mapping(volume.id, sdc).is_none_or(|before| writes && before.access == Access::ReadOnly);
    (is_new && volume.epoch > VolumeEpoch(1)).then_some(sdc)
}
