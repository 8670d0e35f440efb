//! Maps and unmaps volumes. The MDM checks preconditions atomically with the change, so two requests cannot both get an
//! exclusive mapping.

use pflex_common::mdm::MdmError;
use pflex_proto::{
    grpc_error_status::Reason,
    pb::{self, Access},
};
use serde_json::Value;

use crate::powerflex_api::{
    Error, Result,
    context::{CALL_TIMEOUTS, RequestContext},
    error::Code,
    object_id::{Id, Kind},
    params::{Params, missing},
};

impl RequestContext {
    pub(super) async fn map(&self, id: Id, volume: &Value, params: &Params) -> Result<()> {
        let exclusive = !params.get("allowMultipleMappings")?.unwrap_or(false);
        let read_only = params.read_only("accessMode")?.unwrap_or(volume["accessModeLimit"] == "ReadOnly");
        let sdc = self.requested_sdc(params).await?;
        let request = self.prepare_mapping(id, volume, sdc, read_only).await?;
        let request = pb::MapVolumeIfRequest { exclusive, exists: Some(false), ..request };
        self.with_mapping_code(self.caller.map_volume_if(request).await).await
    }

    pub(super) async fn set_access_mode(&self, id: Id, volume: &Value, params: &Params) -> Result<()> {
        let read_only = params.read_only("accessMode")?.ok_or_else(|| missing("accessMode"))?;
        let sdc = self.requested_sdc(params).await?;
        let request = self.prepare_mapping(id, volume, sdc, read_only).await?;
        let old = self.volume(id).await?.mappings.into_iter().find(|mapping| sdc.has_number(mapping.sdc_id));
        let Some(old) = old else { return self.not_mapped().await };
        if old.access == request.access {
            return Ok(());
        }
        self.caller.mark_for_old_mdms(id.number).await?;
        let request = pb::MapVolumeIfRequest { exists: Some(true), ..request };
        self.with_mapping_code(self.caller.map_volume_if(request).await).await?;
        in_time(self.caller.fence(id.number)).await
    }

    pub(super) async fn set_limits(&self, id: Id, params: &Params) -> Result<()> {
        let request = pb::LimitMappingRequest {
            request: None,
            volume: id.reference(),
            sdc: self.requested_sdc(params).await?.reference(),
            iops_limit: params.get::<u32>("iopsLimit")?.map(u64::from),
            bandwidth_limit: params.get::<u32>("bandwidthLimitInKbps")?.map(|kib| u64::from(kib) * 1_024),
        };
        self.with_mapping_code(self.caller.limit_mapping(request).await).await
    }

    /// Unmaps a volume from one or all clients. Succeeds only once no storage server accepts IO for the removed
    /// mappings.
    pub(super) async fn unmap(&self, id: Id, params: &Params) -> Result<()> {
        // A client named in the request takes precedence over `allSdcs`, whose empty value would mean all clients.
        let is_named = params.get::<String>("sdcId")?.or(params.get("hostId")?).or(params.get("guid")?).is_some();
        let only = if params.is_set("allSdcs") && !is_named { None } else { Some(self.requested_sdc(params).await?) };
        let is_meant = |client: &u32| only.is_none_or(|sdc| sdc.has_number(*client));
        let volume = self.volume(id).await?;
        let clients: Vec<_> = volume.mappings.iter().map(|mapping| mapping.sdc_id).filter(is_meant).collect();
        in_time(self.caller.unmap_and_fence(id.number, &clients)).await?;
        let is_repeated = volume.revocations.iter().any(|pending| is_meant(&pending.sdc_id));
        if clients.is_empty() && only.is_some() && !is_repeated { self.not_mapped().await } else { Ok(()) }
    }

    /// Builds the MDM request that maps a volume. First waits until its old mappings are revoked, and makes a snapshot
    /// policy's snapshot writable if requested and allowed.
    async fn prepare_mapping(
        &self,
        id: Id,
        volume: &Value,
        sdc: Id,
        read_only: bool,
    ) -> Result<pb::MapVolumeIfRequest> {
        in_time(self.caller.fence(id.number)).await?;
        if !read_only && volume["accessModeLimit"] == "ReadWrite" && !volume["snplIdOfAutoSnapshot"].is_null() {
            self.make_writable(id).await?;
        }
        let access = if read_only { Access::ReadOnly } else { Access::ReadWrite }.into();
        Ok(pb::MapVolumeIfRequest { volume: id.reference(), sdc: sdc.reference(), access, ..Default::default() })
    }

    async fn requested_sdc(&self, params: &Params) -> Result<Id> {
        let id = params.optional_id("sdcId", Kind::Sdc)?.or(params.optional_id("hostId", Kind::Sdc)?);
        match (id, params.get::<String>("guid")?) {
            (Some(id), _) => self.object(id).await.map(|_| id),
            (None, Some(guid)) => self.sdc_by("sdcGuid", &guid).await,
            (None, None) => Err(missing("sdcId or guid")),
        }
    }

    async fn with_mapping_code<T>(&self, answer: std::result::Result<T, MdmError>) -> Result<()> {
        match answer.map(drop) {
            Err(error) if matches!(error.reason(), Some(Reason::AlreadyExists | Reason::NotFound)) => {
                let (mapped, not_mapped) = self.mapping_error_codes().await?;
                Err(Error::from(error).code_for(Reason::AlreadyExists, mapped).code_for(Reason::NotFound, not_mapped))
            }
            other => Ok(other?),
        }
    }

    async fn not_mapped(&self) -> Result<()> {
        Err(Error::refused("The volume is not mapped to this SDC").with_code(self.mapping_error_codes().await?.1))
    }

    async fn mapping_error_codes(&self) -> Result<(Code, Code)> {
        Ok(match self.version().await?.starts_with('3') {
            true => (Code::AlreadyMapped, Code::NotMapped),
            false => (Code::AlreadyMappedV4, Code::NotMappedV4),
        })
    }
}

/// Gives up the wait for a revocation before the HTTP client's own timeout.
async fn in_time(wait: impl Future<Output = std::result::Result<(), MdmError>>) -> Result<()> {
    let why = "The servers have not confirmed the change, and may still accept IO; repeat the call";
    Ok(tokio::time::timeout(CALL_TIMEOUTS.deadline, wait).await.map_err(|_| Error::unavailable(why))??)
}
