//! Progress bars of rebuilds, drains and rebalances, from the rows of `pflex rebuild list`.

use pflex_proto::pb::RebuildRow;

use super::rebuild_status_and_rate::fetch;
use crate::{
    mdm_client::{Freshness, Session},
    progress::{Progress, Unit},
    units::format_size,
};

/// Creates a bar that counts PGs. The bytes left are only an upper bound, so they cannot give the share done.
pub(super) fn bar(verb: &'static str) -> Progress {
    Progress::new(verb, Unit::Count("PGs"))
}

pub(super) fn show(bar: &mut Progress, row: &RebuildRow) {
    bar.set_copy_rate(copy_rate(row));
    bar.set(row.groups_done, Some(row.groups_done.saturating_add(row.groups_left)));
    // A drain or rebalance resyncs a few PGs at a time, and its bytes left cover only those.
    let left = row.bytes_left.filter(|bytes| *bytes > 0 && row.kind == "rebuild");
    let left = left.map(|bytes| format!("{} to copy", format_size(bytes)));
    bar.describe(left.as_slice(), &row.waits_for);
}

/// Shows the oldest unfinished job of a pool, if the bar is visible.
pub(super) async fn show_pool(bar: &mut Progress, session: &Session, pool: &str) {
    if bar.is_visible()
        && let Some(row) = unfinished(session, pool).await.first()
    {
        show(bar, row);
    }
}

/// The copy rate of all pools with a running drain.
pub(crate) async fn drain_rate(session: &Session) -> u64 {
    let drains = unfinished(session, "").await.into_iter().filter(|row| row.kind == "drain");
    drains.map(|row| copy_rate(&row)).fold(0, u64::saturating_add)
}

/// Ignores errors: a request that only feeds a bar must not fail the command.
async fn unfinished(session: &Session, pool: &str) -> Vec<RebuildRow> {
    fetch(session, Freshness::Linearizable, pool.to_owned(), true).await.unwrap_or_default()
}

fn copy_rate(row: &RebuildRow) -> u64 {
    row.bytes_per_second.unwrap_or(0)
}
