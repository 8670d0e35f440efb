//! `pflex volume access-limit` and `pflex volume map`, which enforces the limit and `--exclusive`.

use pflex_admin::{mdm_read, mdm_write};
use pflex_common::display::safety_warnings;
use pflex_proto::pb::{
    Access, EntityKind, ListPropertiesRequest, MapVolumeIfRequest, MapVolumeRequest, MappingReply,
    SetAccessLimitRequest,
};

use super::{CommandEnv, Rights, find};
use crate::{
    base::error::Failure,
    connection::{
        lists::{expect_one, list_named},
        session::{Freshness, Session},
    },
    output::{Document, Record},
};

/// Sets the highest access mode (ro or rw) that a volume's mappings may have, if one is given, and prints it.
pub(super) async fn limit(
    env: &CommandEnv,
    session: &Session,
    name: String,
    limit: Option<Rights>,
) -> Result<(), Failure> {
    let what = format!("access limit of volume {name}");
    let fresh = Freshness::Linearizable;
    if let Some(limit) = limit {
        let request = SetAccessLimitRequest { request: None, volume: name.clone(), read_only: limit == Rights::Ro };
        mdm_write!(session, &what, Properties.set_access_limit(request))?;
    }
    let volume = find(session, fresh, "show", &name).await?;
    let request = ListPropertiesRequest { stale: false, kind: EntityKind::Volume.into(), name };
    let rows = mdm_read!(session, &what, fresh, Properties.list(request))?.rows;
    let limit = if volume.frozen || rows.iter().any(|row| row.read_only) { "ro" } else { "rw" };
    let record = Record::new(&volume.name).column("name", "NAME", &volume.name);
    env.print(&Document::One(record.column("access_limit", "ACCESS LIMIT", limit)))
}

/// Maps a volume. An existing mapping keeps the access and the limits that are not given.
pub(super) async fn map(
    session: &Session,
    what: &str,
    request: MapVolumeIfRequest,
    rights: Option<Rights>,
) -> Result<MappingReply, Failure> {
    let fresh = Freshness::Linearizable;
    let volume = find(session, fresh, "map", &request.volume).await?;
    let clients = mdm_read!(session, what, fresh, Admin.list_sdcs(list_named(fresh, &request.sdc)))?.sdcs;
    let sdc_id = expect_one(clients, "sdc", &request.sdc)?.sdc.unwrap_or_default().id;
    let access = match rights {
        Some(Rights::Rw) => Access::ReadWrite,
        Some(Rights::Ro) => Access::ReadOnly,
        None => safety_warnings::default_access(&volume, sdc_id),
    };
    let request = MapVolumeIfRequest { access: access.into(), ..request };
    // The older method takes a limit of 0 for the volume's or the project's.
    let lifts_limit = [request.iops_limit, request.bandwidth_limit].contains(&Some(0));
    if request.exclusive || lifts_limit || volume.mappings.iter().any(|mapping| mapping.sdc_id == sdc_id) {
        return mdm_write!(session, what, Properties.map_volume_if(request));
    }
    // A new volume mapping has no access mode or limits to preserve, so use the RPC that every release supports.
    let request = MapVolumeRequest {
        request: None,
        volume: request.volume,
        sdc: request.sdc,
        access: request.access,
        iops_limit: request.iops_limit.unwrap_or(0),
        bandwidth_limit: request.bandwidth_limit.unwrap_or(0),
    };
    mdm_write!(session, what, Admin.map_volume(request))
}
