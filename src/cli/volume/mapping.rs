//! `pflex volume access-limit` and `pflex volume map`, which enforces the limit and `--exclusive`.

use pflex_admin::{Admin, mdm_read};
use pflex_common::display::safety_warnings;
use pflex_proto::pb::{
    Access, EntityKind, ListPropertiesRequest, MapVolumeIfRequest, MappingReply, SetAccessLimitRequest,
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
        session.change(&what, Admin::set_access_limit, request).await?;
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
    session.leader().await?.map(&volume, sdc_id, request).await.map_err(session.unchanged(what))
}
