//! `pflex volume access-limit` and `pflex volume map --exclusive`: guards against a mapping that should not be made.

use pflex_proto::pb::{
    EntityKind, ListPropertiesRequest, MapVolumeIfRequest, MapVolumeRequest, MappingReply, SetAccessLimitRequest,
    admin_client::AdminClient, properties_client::PropertiesClient,
};

use super::{Rights, Tool, find};
use crate::{
    client::{Freshness, Session, ask, change},
    error::Failure,
    output::{Document, Record},
};

/// Sets the access limit if one is given, and prints the limit that holds.
pub(super) async fn limit(tool: &Tool, session: &Session, name: String, limit: Option<Rights>) -> Result<(), Failure> {
    let (what, fresh) = (format!("access limit of volume {name}"), Freshness::Linearizable);
    if let Some(limit) = limit {
        let request = SetAccessLimitRequest { request: None, volume: name.clone(), read_only: limit == Rights::Ro };
        change!(session, &what, PropertiesClient.set_access_limit(request))?;
    }
    let volume = find(session, fresh, "show", &name).await?;
    let request = ListPropertiesRequest { stale: false, kind: EntityKind::Volume.into(), name };
    let rows = ask!(session, &what, fresh, PropertiesClient.list(request))?.rows;
    let limit = if volume.frozen || rows.iter().any(|row| row.read_only) { "ro" } else { "rw" };
    let record = Record::new(&volume.name).column("name", "NAME", &volume.name);
    tool.print(&Document::One(record.column("access_limit", "ACCESS LIMIT", limit)))
}

/// Maps a volume. Without `exclusive` it uses the call that every release knows.
pub(super) async fn map(
    session: &Session,
    what: &str,
    request: MapVolumeRequest,
    exclusive: bool,
) -> Result<MappingReply, Failure> {
    if !exclusive {
        return change!(session, what, AdminClient.map_volume(request));
    }
    let request = MapVolumeIfRequest {
        volume: request.volume,
        sdc: request.sdc,
        access: request.access,
        iops_limit: Some(request.iops_limit),
        bandwidth_limit: Some(request.bandwidth_limit),
        exclusive,
        ..Default::default()
    };
    change!(session, what, PropertiesClient.map_volume_if(request))
}
