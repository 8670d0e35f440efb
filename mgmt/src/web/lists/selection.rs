//! The volumes of one client or pool, for its page.

use std::collections::HashSet;

use pflex_common::mdm::MdmError;
use pflex_proto::pb::{EntityKind, Volume};

use super::{
    List,
    labels::Labels,
    storage_rows::{self, RowContext},
    table::{Query, Table},
};
use crate::{cluster::Caller, login::Viewer, web::App};

/// A pool's page shows the first few by name of this many volumes, the oldest; a link leads to the full list.
const MAX_POOL_VOLUMES: u32 = 200;

/// Returns the volumes that are mapped to a client.
pub(crate) async fn of_client(caller: &Caller, name: &str) -> Result<Vec<Volume>, MdmError> {
    Ok(caller.volumes_of(EntityKind::Sdc, name, 0).await?.volumes)
}

/// Returns a sorted table with volumes of a pool, and the number of those that it omits.
pub(crate) async fn of_pool(app: &App, viewer: &Viewer, name: &str) -> Result<(Table, usize), MdmError> {
    let list = List::Volumes;
    let mut reply = viewer.caller.volumes_of(EntityKind::Pool, name, MAX_POOL_VOLUMES).await?;
    omit_snapshots(&mut reply.volumes);
    let view = viewer.view(app);
    let poll = view.poll.clone().unwrap_or_default();
    let context = RowContext::new(&poll, &view.stats, Labels::new(reply.properties));
    let rows = reply.volumes.iter().map(|volume| storage_rows::volume(volume, &context)).collect();
    let query = Query { sort: list.default_sort().to_owned(), ..Query::default() };
    Ok((Table { columns: list.columns(), rows, warning: None }.filter_and_sort(&query), reply.omitted as usize))
}

/// Omits the snapshots whose source volume is in the list, because that volume's page lists them.
pub(super) fn omit_snapshots(volumes: &mut Vec<Volume>) {
    let ids: HashSet<u64> = volumes.iter().map(|volume| volume.id).collect();
    volumes.retain(|volume| !ids.contains(&volume.snapshot_of));
}
