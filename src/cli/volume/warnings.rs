//! Warnings about risky but allowed configurations: an over-committed pool, and a volume with several writers.

use pflex_common::display::safety_warnings;
use pflex_proto::pb::Volume;

use crate::connection::session::Session;

/// Prints a note if the volume's pool is over-committed.
pub(super) async fn warn_if_overcommitted(session: &Session, volume: &Volume) {
    if let Ok(admin) = session.leader().await
        && let Some(words) = admin.overcommit_warning(volume).await
    {
        eprintln!("note: {words}");
    }
}

/// Warns if several clients can write to the volume.
pub(in crate::cli) fn warn_shared(volume: &Volume) {
    if let Some(warning) = safety_warnings::several_writers(volume) {
        eprintln!("warning: {warning}");
    }
}
