//! The snapshots section of a volume's console page. Each snapshot is itself a volume with its own page.

use maud::{Markup, html};
use pflex_common::mdm::MdmError;
use pflex_proto::pb::{SnapshotsRequest, Volume, snapshots_client::SnapshotsClient};

use super::mappings_section::link;
use crate::{
    cluster::mdm_read,
    formatting,
    login::Viewer,
    web::lists::{List, table::time},
};

/// Lists a volume's snapshots, newest first. They always fit into one MDM reply, so there is no paging.
pub(crate) async fn fetch(volume: &str, viewer: &Viewer) -> Result<Vec<Volume>, MdmError> {
    let request = SnapshotsRequest { volume: volume.to_owned(), ..Default::default() };
    Ok(mdm_read!(viewer.caller, SnapshotsClient.list(request))?.snapshots.into_iter().rev().collect())
}

pub(crate) fn table(snapshots: Vec<Volume>) -> Markup {
    html! {
        h2 { "Snapshots" }
        @if snapshots.is_empty() { p.hint { "No snapshots." } } @else {
            div.scroll tabindex="0" role="region" aria-label="Snapshots" { table {
                thead { tr { @for title in ["Name", "Taken", "Size", "Reclaimable", "Access"] { th scope="col" { (title) } } } }
                tbody { @for snapshot in &snapshots { tr {
                    td { (link(List::Volumes, &snapshot.name)) }
                    td { (time(snapshot.created_at_ms)) }
                    td { (formatting::size(snapshot.size_bytes)) }
                    td { (snapshot.reclaimable_bytes.map(formatting::size).unwrap_or_default()) }
                    td {
                        @if snapshot.frozen { "read-only" } @else { "writable" }
                        @if snapshot.protected_until_ms != 0 { ", protected until " (time(snapshot.protected_until_ms)) }
                    }
                } } }
            } }
        }
    }
}
