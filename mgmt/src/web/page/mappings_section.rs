//! The mappings section of a volume's or client's page: each mapping's limits and NBD address, then the attachments.

use maud::{Markup, html};
use pflex_admin::mdm_read;
use pflex_common::{display::names::natural_order, mdm::MdmError};
use pflex_proto::pb::{Access, ListRequest, Mapping};

use super::{attachments_section, row_menu::RowMenu};
use crate::{
    cluster::{Attachments, ClusterPoll},
    formatting,
    login::Viewer,
    web::{
        lists::{
            List,
            attachments::{self, Scope},
            rows::client_name,
            selection,
        },
        percent_encode,
    },
};

/// Maximum mappings shown on a volume's or client's page; the volume list has them all.
const MAX_ROWS: usize = 500;

/// Renders the mappings section of a volume's or client's console page; `None` for other kinds of object.
pub(crate) async fn section(
    list: List,
    name: &str,
    viewer: &Viewer,
    known: &ClusterPoll,
    reported: &Attachments,
) -> Option<Result<Markup, MdmError>> {
    let (title, scope, own_column, volumes) = match list {
        List::Volumes => {
            let request = ListRequest { stale: false, name: name.to_owned(), brief: false };
            let volumes = mdm_read!(viewer.caller, Admin.list_volumes(request)).map(|reply| reply.volumes);
            ("Mapped to clients", Scope::Volumes, "volume", volumes)
        }
        List::Clients => {
            ("Mapped volumes", Scope::Client(name), "client", selection::of_client(&viewer.caller, name).await)
        }
        _ => return None,
    };
    let volumes = match volumes {
        Ok(volumes) => volumes,
        Err(error) => return Some(Err(error)),
    };
    let mappings = volumes.iter().flat_map(|volume| volume.mappings.iter().map(move |mapping| (volume, mapping)));
    let (other, mut rows): (_, Vec<_>) = if list == List::Volumes {
        (List::Clients, mappings.map(|(volume, it)| (client_name(it.sdc_id, known), volume, it)).collect())
    } else {
        let mut clients = known.clients.iter().filter_map(|row| row.sdc.as_ref());
        let id = clients.find(|sdc| sdc.name == name).map(|sdc| sdc.id);
        let its = mappings.filter(|(_, mapping)| Some(mapping.sdc_id) == id);
        (List::Volumes, its.map(|(volume, mapping)| (volume.name.clone(), volume, mapping)).collect())
    };
    rows.sort_by(|(a, ..), (b, ..)| natural_order(a, b));
    let rows: Vec<_> = rows.into_iter().map(|(name, volume, mapping)| (link(other, &name), volume, mapping)).collect();
    let menus: Vec<_> = rows
        .iter()
        .take(MAX_ROWS)
        .map(|(_, volume, mapping)| {
            let client = client_name(mapping.sdc_id, known);
            (RowMenu::of_mapping(&volume.name, &client, viewer), format!("{} on {client}", volume.name))
        })
        .collect();
    let has_menus = menus.iter().any(|(menu, _)| !menu.is_empty());
    Some(Ok(html! {
        h2 { (title) }
        @if rows.is_empty() { p.hint { "No mappings." } } @else {
            div.list { div.scroll tabindex="0" role="region" aria-label=(title) { table {
                thead { tr {
                    @for title in ["Name", "Access", "Limits", "NBD address"] { th scope="col" { (title) } }
                    @if has_menus { (RowMenu::heading()) }
                } }
                tbody { @for ((name, volume, mapping), (menu, both)) in rows.iter().zip(&menus) {
                    tr {
                        td.name { (name) }
                        td data-title="Access" { (access(mapping)) }
                        td data-title="Limits" { (limits(mapping)) }
                        @let uri = nbd_uri(&volume.name, mapping, known);
                        td data-title="NBD address" { @if let Some(uri) = uri { code { (uri) } } @else { "none" } }
                        @if has_menus { (menu.cell(both)) }
                    }
                } }
            } } }
        }
        @if rows.len() > MAX_ROWS { p.hint { (rows.len() - MAX_ROWS) " more" } }
        @let attached = attachments::rows(scope, &volumes, reported, known);
        @if !rows.is_empty() || !attached.is_empty() { (attachments_section::section(own_column, &attached)) }
    }))
}

pub(crate) fn link(list: List, name: &str) -> Markup {
    html! { a href={ (list.path()) "/" (percent_encode(name)) } { (name) } }
}

/// Returns the URI at which a mapping's client serves the volume; `None` if the client has no NBD port.
fn nbd_uri(volume: &str, mapping: &Mapping, known: &ClusterPoll) -> Option<String> {
    let sdc = known.clients.iter().filter_map(|row| row.sdc.as_ref()).find(|sdc| sdc.id == mapping.sdc_id)?;
    let address = &sdc.addresses.as_ref()?.nbd;
    (!address.is_empty()).then(|| format!("nbd://{address}/{volume}"))
}

fn access(mapping: &Mapping) -> &'static str {
    if mapping.access() == Access::ReadOnly { "read-only" } else { "read-write" }
}

fn limits(mapping: &Mapping) -> String {
    let iops = (mapping.iops_limit > 0).then(|| format!("{} requests/s", mapping.iops_limit));
    let bandwidth = (mapping.bandwidth_limit > 0).then(|| format!("{}/s", formatting::size(mapping.bandwidth_limit)));
    let limits: Vec<_> = iops.into_iter().chain(bandwidth).collect();
    if limits.is_empty() { "none".to_owned() } else { limits.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_limits_that_are_set_are_shown() {
        let limits_text =
            |iops_limit, bandwidth_limit| limits(&Mapping { iops_limit, bandwidth_limit, ..Default::default() });
        assert_eq!(
            [limits_text(0, 0), limits_text(500, 0), limits_text(500, 1 << 20)],
            ["none", "500 requests/s", "500 requests/s, 1 MiB/s"]
        );
    }
}
