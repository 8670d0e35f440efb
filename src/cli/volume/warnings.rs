//! Warnings about risky but allowed configurations: an over-committed pool, and a volume with several writers.

use pflex_admin::mdm_read;
use pflex_common::display::safety_warnings;
use pflex_proto::pb::{ListRequest, PoolRow, Volume};

use crate::connection::session::{Freshness, Session};

/// Prints a note if the volume's pool is over-committed. The volume already exists, so a failed lookup is ignored.
pub(super) async fn warn_if_overcommitted(session: &Session, volume: &Volume) {
    // A follower may not have the change yet.
    let request = ListRequest { brief: true, ..ListRequest::default() };
    let pools = mdm_read!(session, "list pools", Freshness::Linearizable, Admin.list_pools(request));
    let Ok(reply) = pools else { return };
    let is_volume_pool = |row: &&PoolRow| row.pool.as_ref().is_some_and(|pool| pool.id == volume.pool_id);
    if let Some(words) = reply.pools.iter().find(is_volume_pool).and_then(safety_warnings::overcommitted) {
        eprintln!("note: {words}");
    }
}

/// Warns if several clients can write to the volume.
pub(in crate::cli) fn warn_shared(volume: &Volume) {
    if let Some(warning) = safety_warnings::several_writers(volume) {
        eprintln!("warning: {warning}");
    }
}
