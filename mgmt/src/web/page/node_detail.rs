//! A node's page: its daemons and disks, their load, and the findings and events about any of them.

use std::{collections::BTreeMap, sync::Arc};

use axum::{
    extract::{Path, Query, State},
    http::StatusCode,
    response::Response,
};
use maud::{Markup, html};
use pflex_admin::mdm_read;
use pflex_common::mdm::MdmError;
use pflex_proto::pb::{ComponentKind, ListEventsRequest, ListRequest, NodeDaemon, NodeRow, Reason};

use super::{
    charts::{self, RangeQuery},
    form_submission::unreadable_page,
    layout::{self, Page},
    list_table::ListTable,
    object_detail::{MAX_EVENTS, facts, or_error},
    overview::event_list,
    prose::prose,
    row_menu::RowMenu,
    why::object_link,
};
use crate::{
    cluster::recent_events,
    login::Viewer,
    web::{
        App,
        action::{FormLocation, forms},
        lists::{
            List,
            admin::node_row,
            rows::link,
            table::{Cell, Text, Tone},
        },
    },
};

/// The events of each daemon take a call, at each refresh of the page.
const MAX_DAEMONS_WITH_EVENTS: usize = 12;

pub(crate) async fn node(
    State(app): State<Arc<App>>,
    viewer: Viewer,
    Path(name): Path<String>,
    Query(range): Query<RangeQuery>,
) -> Response {
    let list = List::NODES;
    let request = ListRequest { name: name.clone(), ..ListRequest::default() };
    let node = match mdm_read!(viewer.caller, Nodes.list(request)) {
        Ok(mut reply) => reply.nodes.pop(),
        Err(error) => return unreadable_page(list, &app, &viewer, &error),
    };
    let Some(node) = node else {
        return layout::error_page(StatusCode::NOT_FOUND, "Not found", &format!("node “{name}” does not exist"));
    };
    let view = viewer.view(&app);
    let row = node_row(node.clone(), &view.stats);
    let reasons = view.poll.as_ref().map_or(&[][..], |poll| &poll.status.reasons);
    let servers: Vec<_> = node.daemons.iter().filter(|daemon| daemon.kind() == ComponentKind::Sds).collect();
    let body = html! {
        p.crumbs { a href=(list.path()) { (list.title()) } }
        h1 { (node.name) }
        section #facts data-live { dl { (facts(list, &row)) } }
        section #why data-live aria-label="Health details" { (findings(&node, reasons)) }
        (costs("If it is stopped", &node.costs_of_turn))
        (costs("If it is removed", &node.costs_of_removal))
        (forms(FormLocation::Object(list), &name, &row, &app, &viewer).await)
        h2 { "Daemons" }
        section #daemons data-live { (daemons(&node.daemons)) }
        h2 { "Disks" }
        section #disks data-live { (or_error(disks(&node, &app, &viewer).await)) }
        // With several servers, each one's page has its charts.
        @if let [server] = &servers[..] { (charts::section(List::Servers, &server.name, &app, &viewer, &range).await) }
        h2 { "Recent events" }
        section #events data-live { (or_error(events(&node, &viewer).await)) }
    };
    layout::page(&app, &viewer, Page { title: &node.name, menu_path: list.path(), body })
}

/// Returns the node and its daemons as findings and events name them.
fn objects(node: &NodeRow) -> impl Iterator<Item = String> {
    let daemons = node.daemons.iter().map(|daemon| format!("{} {}", daemon.kind_word(), daemon.name));
    [format!("node {}", node.name)].into_iter().chain(daemons)
}

fn findings(node: &NodeRow, reasons: &[Reason]) -> Markup {
    let mut own: Vec<_> = objects(node).collect();
    let mdms = node.daemons.iter().filter(|daemon| daemon.kind() == ComponentKind::Mdm);
    own.extend(mdms.map(|daemon| format!("mdm {}", daemon.id)));
    own.extend(node.devices.iter().map(|device| format!("device {}", device.id)));
    // A device is named with or without its server.
    let is_own = |object: &str| own.iter().any(|it| Some(it.as_str()) == object.split(" of ").next());
    let found: Vec<_> = reasons.iter().filter(|reason| is_own(&reason.object) || is_own(&reason.part_of)).collect();
    html! {
        @if found.is_empty() { p { "No findings about this node." } } @else {
            ul { @for reason in found { li {
                span class={ "state " (Tone::from_state(&reason.severity).class()) } { (reason.severity) } " "
                (object_link(&reason.object)) ": " (prose(&reason.why))
            } } }
        }
    }
}

fn costs(when: &str, costs: &[String]) -> Markup {
    html! { @if !costs.is_empty() { p.hint { (when) ", " (costs.join(", and ")) "." } } }
}

fn daemons(daemons: &[NodeDaemon]) -> Markup {
    let name = |daemon: &NodeDaemon| match daemon.kind() {
        ComponentKind::Sds => ("server", link(List::Servers, &daemon.name)),
        ComponentKind::Sdc => ("client", link(List::Clients, &daemon.name)),
        ComponentKind::Mdm => ("MDM", Text::Link(daemon.name.clone(), List::Members.path().to_owned())),
        ComponentKind::Mgmt => ("console", Text::Id(daemon.name.clone())),
        ComponentKind::Unspecified => ("", Text::Id(daemon.name.clone())),
    };
    html! { div.list { div.scroll tabindex="0" role="region" aria-label="Daemons" { table {
        thead { tr { @for title in ["Name", "Kind", "State", "Release"] { th scope="col" { (title) } } } }
        tbody { @for daemon in daemons { tr {
            @let (kind, name) = name(daemon);
            td.name { (name.content()) }
            td data-title="Kind" { (kind) @if !daemon.role.is_empty() { ", " (daemon.role) } }
            td data-title="State" {
                @if daemon.active { span.state.good { "active" } } @else { span.state.bad { "down" } }
            }
            td data-title="Release" { (daemon.version) }
        } } }
    } } } }
}

async fn disks(node: &NodeRow, app: &App, viewer: &Viewer) -> Result<Markup, MdmError> {
    let list = List::Devices;
    if node.devices.is_empty() {
        return Ok(html! { p.hint { "No disks." } });
    }
    let mut rows = list.sorted_table(app, viewer).await?.rows;
    rows.retain(|row| node.devices.iter().any(|device| device.id.to_string() == row[0].text()));
    let menu = |row: &[Cell]| RowMenu::of_row(list, row, app, viewer);
    Ok(ListTable { list, without: "", is_selectable: false, menu: &menu }.table(&rows, None))
}

async fn events(node: &NodeRow, viewer: &Viewer) -> Result<Markup, MdmError> {
    let mut all = BTreeMap::new();
    for object in Vec::from_iter(objects(node).take(1 + MAX_DAEMONS_WITH_EVENTS)) {
        let request = ListEventsRequest { object, limit: recent_events::WINDOW, ..Default::default() };
        let events = mdm_read!(viewer.caller, Insight.events(request))?.events;
        all.extend(events.into_iter().map(|event| ((event.revision, event.object.clone()), event)));
    }
    Ok(event_list(&recent_events::select(all.into_values().collect(), MAX_EVENTS)))
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::Device;

    use super::*;

    #[test]
    fn a_node_has_the_findings_of_its_daemons_and_disks_and_their_consequences() {
        let daemon = |kind: ComponentKind, name: &str| NodeDaemon {
            kind: kind.into(),
            id: 1,
            name: name.into(),
            ..Default::default()
        };
        let daemons = vec![daemon(ComponentKind::Sds, "a"), daemon(ComponentKind::Mdm, "mdm1")];
        let node = NodeRow { daemons, devices: vec![Device { id: 3, ..Default::default() }], ..Default::default() };
        let is_shown = |object: &str, part_of: &str| {
            let reason = Reason { object: object.into(), part_of: part_of.into(), ..Default::default() };
            findings(&node, &[reason]).into_string().contains("<li>")
        };
        assert!(
            ["sds a", "mdm 1", "device 3 of sds a"].iter().all(|it| is_shown(it, "")) && is_shown("pool p", "sds a")
        );
        assert!(!["sds ab", "mdm 2", "device 31", "pool p"].iter().any(|it| is_shown(it, "sds b")));
    }
}
