//! Gives a client access to a volume, and limits that access.

use pflex_proto::pb::{MapVolumeIfRequest, MapVolumeRequest, MappingReply, Volume};

use crate::{Admin, MdmError, mdm_read};

operations! {
    map_volume = Admin.map_volume(MapVolumeRequest) -> MappingReply;
    map_volume_if = Properties.map_volume_if(MapVolumeIfRequest) -> MappingReply;
    limit_mapping = Admin.limit_mapping(LimitMappingRequest) -> Volume;
    set_access_limit = Properties.set_access_limit(SetAccessLimitRequest) -> Volume;
    acquire_mapping = TemporaryMappings.acquire(AcquireMappingRequest) -> AcquireMappingReply;
}

operations! {
    idempotent:
    renew_mapping = TemporaryMappings.renew(MappingHolder) -> RenewMappingReply;
    release_mapping = TemporaryMappings.release(MappingHolder) -> ReleaseMappingReply;
}

impl Admin {
    /// Maps `volume` to `client`, or changes that mapping, which then keeps the limits that the request does not give.
    pub async fn map(
        &self,
        volume: &Volume,
        client: u32,
        request: MapVolumeIfRequest,
    ) -> Result<MappingReply, MdmError> {
        // The older method takes a limit of 0 for the volume's or the project's.
        let lifts_limit = [request.iops_limit, request.bandwidth_limit].contains(&Some(0));
        let has_condition = request.exclusive || request.exists.is_some();
        if has_condition || lifts_limit || volume.mappings.iter().any(|mapping| mapping.sdc_id == client) {
            return self.map_volume_if(request).await;
        }
        // A new mapping has no access mode or limits to preserve, so use the method that every release supports.
        let request = MapVolumeRequest {
            request: None,
            volume: request.volume,
            sdc: request.sdc,
            access: request.access,
            iops_limit: request.iops_limit.unwrap_or(0),
            bandwidth_limit: request.bandwidth_limit.unwrap_or(0),
        };
        self.map_volume(request).await
    }
}
