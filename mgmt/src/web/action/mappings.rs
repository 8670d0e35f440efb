//! Console actions that map volumes to clients and change those mappings. Omitted properties keep their values.

use pflex_common::display::safety_warnings;
use pflex_proto::pb::{
    Access, LimitMappingRequest, ListRequest, MapVolumeIfRequest, MappingReply, Sdc, Volume, admin_client::AdminClient,
    properties_client::PropertiesClient,
};

use super::{ActionError, ActionParams};
use crate::{
    cluster::{mdm_read, mdm_write},
    login::Viewer,
};

pub(super) async fn map(viewer: &Viewer, params: &ActionParams) -> Result<MappingReply, ActionError> {
    let (request, ..) = request(viewer, params).await?;
    Ok(mdm_write!(viewer.caller, PropertiesClient.map_volume_if(request))?)
}

pub(super) async fn limit(viewer: &Viewer, params: &ActionParams) -> Result<String, ActionError> {
    let (volume, sdc) = (params.text("volume")?, params.text("client")?);
    let (iops_limit, bandwidth_limit) = limits(params)?;
    if iops_limit.or(bandwidth_limit).is_none() {
        return Err(ActionError::InvalidValue("`iops` and `bandwidth` are missing; give at least one".to_owned()));
    }
    let message = format!("The limits of volume {volume} on {sdc} were applied.");
    let request = LimitMappingRequest { request: None, volume, sdc, iops_limit, bandwidth_limit };
    mdm_write!(viewer.caller, AdminClient.limit_mapping(request))?;
    Ok(message)
}

/// Builds the MDM request that maps a volume to a client. Also returns the volume's current state and the client's id.
pub(super) async fn request(
    viewer: &Viewer,
    params: &ActionParams,
) -> Result<(MapVolumeIfRequest, Volume, u32), ActionError> {
    let (volume, sdc) = (params.text("volume")?, params.text("client")?);
    let can_write = match params.text("access")?.as_str() {
        "default" => None,
        _ => Some(params.choice("access", "read-write", "read-only")?),
    };
    let (iops_limit, bandwidth_limit) = limits(params)?;
    let exclusive = params.optional("exclusive", |params, name| params.choice(name, "yes", "no"))?.unwrap_or(false);
    let (found, sdc_id) = (find_volume(viewer, &volume).await?, find_client(viewer, &sdc).await?.id);
    let access = match can_write {
        Some(true) => Access::ReadWrite,
        Some(false) => Access::ReadOnly,
        None => safety_warnings::default_access(&found, sdc_id),
    };
    let access = access.into();
    let request =
        MapVolumeIfRequest { volume, sdc, access, iops_limit, bandwidth_limit, exclusive, ..Default::default() };
    Ok((request, found, sdc_id))
}

pub(super) async fn find_volume(viewer: &Viewer, name: &str) -> Result<Volume, ActionError> {
    let request = ListRequest { stale: false, name: name.to_owned() };
    let volume = mdm_read!(viewer.caller, AdminClient.list_volumes(request))?.volumes.pop();
    volume.ok_or_else(|| ActionError::InvalidValue(format!("volume {name} does not exist")))
}

pub(super) async fn find_client(viewer: &Viewer, name: &str) -> Result<Sdc, ActionError> {
    let request = ListRequest { stale: false, name: name.to_owned() };
    let sdc = mdm_read!(viewer.caller, AdminClient.list_sdcs(request))?.sdcs.pop().and_then(|row| row.sdc);
    sdc.ok_or_else(|| ActionError::InvalidValue(format!("client {name} does not exist")))
}

fn limits(params: &ActionParams) -> Result<(Option<u64>, Option<u64>), ActionError> {
    Ok((params.optional("iops", ActionParams::number)?, params.optional("bandwidth", ActionParams::rate)?))
}
