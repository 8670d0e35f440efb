//! Making and changing mappings. What a request does not name stays as it is.

use pflex_common::guards;
use pflex_proto::pb::{
    Access, LimitMappingRequest, ListRequest, MapVolumeIfRequest, MappingReply, Sdc, Volume, admin_client::AdminClient,
    properties_client::PropertiesClient,
};

use super::{Given, Refusal};
use crate::{
    cluster::{ask, change},
    login::Viewer,
};

pub(super) async fn map(viewer: &Viewer, given: &Given) -> Result<MappingReply, Refusal> {
    let (request, ..) = request(viewer, given).await?;
    Ok(change!(viewer.caller, PropertiesClient.map_volume_if(request))?)
}

pub(super) async fn limit(viewer: &Viewer, given: &Given) -> Result<String, Refusal> {
    let (volume, sdc) = (given.text("volume")?, given.text("client")?);
    let (iops_limit, bandwidth_limit) = limits(given)?;
    if iops_limit.or(bandwidth_limit).is_none() {
        return Err(Refusal::Value("`iops` and `bandwidth` are missing; give at least one".to_owned()));
    }
    let said = format!("The limits of volume {volume} on {sdc} were applied.");
    let request = LimitMappingRequest { request: None, volume, sdc, iops_limit, bandwidth_limit };
    change!(viewer.caller, AdminClient.limit_mapping(request))?;
    Ok(said)
}

/// The request of a mapping, the volume as it is now, and the id of the client.
pub(super) async fn request(viewer: &Viewer, given: &Given) -> Result<(MapVolumeIfRequest, Volume, u32), Refusal> {
    let (volume, sdc) = (given.text("volume")?, given.text("client")?);
    let can_write = match given.text("access")?.as_str() {
        "default" => None,
        _ => Some(given.is("access", "read-write", "read-only")?),
    };
    let (iops_limit, bandwidth_limit) = limits(given)?;
    let exclusive = given.optional("exclusive", |given, name| given.is(name, "yes", "no"))?.unwrap_or(false);
    let (found, sdc_id) = (find_volume(viewer, &volume).await?, find_client(viewer, &sdc).await?.id);
    let access = match can_write {
        Some(true) => Access::ReadWrite,
        Some(false) => Access::ReadOnly,
        None => guards::default_access(&found, sdc_id),
    };
    let access = access.into();
    let request =
        MapVolumeIfRequest { volume, sdc, access, iops_limit, bandwidth_limit, exclusive, ..Default::default() };
    Ok((request, found, sdc_id))
}

pub(super) async fn find_volume(viewer: &Viewer, name: &str) -> Result<Volume, Refusal> {
    let request = ListRequest { stale: false, name: name.to_owned() };
    let volume = ask!(viewer.caller, AdminClient.list_volumes(request))?.volumes.pop();
    volume.ok_or_else(|| Refusal::Value(format!("volume {name} does not exist")))
}

pub(super) async fn find_client(viewer: &Viewer, name: &str) -> Result<Sdc, Refusal> {
    let request = ListRequest { stale: false, name: name.to_owned() };
    let sdc = ask!(viewer.caller, AdminClient.list_sdcs(request))?.sdcs.pop().and_then(|row| row.sdc);
    sdc.ok_or_else(|| Refusal::Value(format!("client {name} does not exist")))
}

fn limits(given: &Given) -> Result<(Option<u64>, Option<u64>), Refusal> {
    Ok((given.optional("iops", Given::number)?, given.optional("bandwidth", Given::rate)?))
}
