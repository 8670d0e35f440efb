//! A word about what is allowed and easily forgotten: volumes that add up to more than their pool can hold, and two clients that
//! write to one volume.

use pflex_common::guards;
use pflex_proto::pb::{ListRequest, PoolRow, Volume, admin_client::AdminClient};

use crate::client::{Freshness, Session, ask};

/// Says it on stderr. The volume is made: that its pool cannot be looked at now is no failure.
pub(super) async fn check(session: &Session, volume: &Volume) {
    let request = ListRequest { stale: true, name: String::new() };
    let Ok(reply) = ask!(session, "list pools", Freshness::Stale, AdminClient.list_pools(request)) else { return };
    let is_its = |row: &&PoolRow| row.pool.as_ref().is_some_and(|pool| pool.id == volume.pool_id);
    if let Some(words) = reply.pools.iter().find(is_its).and_then(guards::overcommitted) {
        eprintln!("note: {words}");
    }
}

/// Says on stderr that several clients may write.
pub(super) fn warn_shared(volume: &Volume) {
    if let Some(warning) = guards::several_writers(volume) {
        eprintln!("warning: {warning}");
    }
}
