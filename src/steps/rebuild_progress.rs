//! Progress bars of rebuilds, drains and rebalances, from the rows of `pflex rebuild list`.

use pflex_admin::mdm_read;
use pflex_proto::pb::{ListRebuildsRequest, RebuildRow};

use crate::{
    base::{error::Failure, units::format_size},
    connection::session::{Freshness, Session},
    terminal::progress::{Progress, Unit},
};

/// Creates a bar that counts PGs. The bytes left are only an upper bound, so they cannot give the share done.
pub(crate) fn bar(verb: &'static str) -> Progress {
    Progress::new(verb, Unit::Count("PGs"))
}

pub(crate) fn show(bar: &mut Progress, row: &RebuildRow) {
    bar.set_copy_rate(copy_rate(row));
    bar.set(row.groups_done, Some(row.groups_done.saturating_add(row.groups_left)));
    // A drain or rebalance resyncs a few PGs at a time, and its bytes left cover only those.
    let left = row.bytes_left.filter(|bytes| *bytes > 0 && row.kind == "rebuild");
    let left = left.map(|bytes| format!("{} to copy", format_size(bytes)));
    bar.describe(left.as_slice(), &row.waits_for);
}

/// Shows the oldest unfinished job of a pool, if the bar is visible.
pub(crate) async fn show_pool(bar: &mut Progress, session: &Session, pool: &str) {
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

pub(crate) async fn fetch(
    session: &Session,
    fresh: Freshness,
    pool: String,
    unfinished: bool,
) -> Result<Vec<RebuildRow>, Failure> {
    let request = ListRebuildsRequest { stale: fresh.is_stale(), pool, unfinished };
    Ok(mdm_read!(session, "list rebuilds", fresh, Work.list_rebuilds(request))?.rebuilds)
}
