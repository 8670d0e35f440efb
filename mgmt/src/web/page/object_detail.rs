//! An object's detail page: properties, health explanation, actions and events.

use std::sync::Arc;

use axum::{
    extract::{Path, Query, State},
    http::StatusCode,
    response::Response,
};
use maud::{Markup, html};
use pflex_admin::mdm_read;
use pflex_common::{display::names::format_names, mdm::MdmError};
use pflex_proto::pb::{ListEventsRequest, ListRequest, UserRole};

use super::{
    charts::{self, RangeQuery},
    connect_section, contents_section,
    form_submission::unreadable_page,
    layout::{self, Page},
    list_table, mappings_section, move_section, offsite_sections,
    overview::event_list,
    snapshots_section,
    why::render_explanation,
};
use crate::{
    cluster::{ClusterPoll, IoTotals, explain, recent_events},
    login::Viewer,
    web::{
        App,
        action::{FormLocation, forms},
        lists::{
            List,
            columns::Column,
            page_columns,
            table::{Cell, LABELS, Text},
        },
    },
};

pub(super) const MAX_EVENTS: usize = 30;

pub(crate) async fn object(
    list: List,
    noun: &'static str,
    State(app): State<Arc<App>>,
    viewer: Viewer,
    Path(name): Path<String>,
    Query(range): Query<RangeQuery>,
) -> Response {
    let table = match list.table(&app, &viewer, &name).await {
        Ok(table) => table,
        Err(error) => return unreadable_page(list, &app, &viewer, &error),
    };
    let Some(row) = table.rows.first() else {
        return layout::error_page(StatusCode::NOT_FOUND, "Not found", &format!("{noun} “{name}” does not exist"));
    };
    let object = format!("{noun} {name}");
    let events = ListEventsRequest { object: object.clone(), limit: recent_events::WINDOW, ..Default::default() };
    let events = mdm_read!(viewer.caller, Insight.events(events));
    let events = events.map(|reply| event_list(&recent_events::select(reply.events, MAX_EVENTS)));
    let view = viewer.view(&app);
    let known = view.poll.clone().unwrap_or_default();
    let mappings = mappings_section::section(list, &name, &viewer, &known, &view.stats.io.attachments).await;
    let volume = match list {
        List::Volumes => match volume_sections(&name, &viewer, &known, &view.stats.io).await {
            Ok(sections) => sections,
            Err(error) => return unreadable_page(list, &app, &viewer, &error),
        },
        _ => None,
    };
    let contents = contents_section::section(list, &name, &app, &viewer).await;
    let explanation = match list {
        List::Offsite(_) => Ok(offsite_sections::reasons(&object, &known.status.reasons)),
        _ if viewer.project.is_some() => Ok(offsite_sections::reasons(&object, &known.status.reasons)),
        _ => render_explanation(&viewer, &object).await,
    };
    // A device's name is a bare number.
    let title = if list == List::Devices { format!("Device {name}") } else { name.clone() };
    let body = html! {
        p.crumbs { a href=(list.path()) { (list.title()) } }
        h1 { (title) }
        section #facts data-live {
            dl {
                (facts(list, row))
                @if let Some(volume) = &volume { (volume.facts) }
            }
            @if let Some(volume) = &volume { (volume.throttled) (volume.moving) }
        }
        section #why data-live aria-label="Health details" { (or_error(explanation)) }
        (charts::section(list, &name, &app, &viewer, &range).await)
        (forms(FormLocation::Object(list), &name, row, &app, &viewer).await)
        @if let Some(contents) = contents { section #contents data-live { (or_error(contents)) } }
        @if let Some(volume) = &volume { section #connect data-live { (volume.connect) } }
        @if let Some(mappings) = mappings { section #mappings data-live { (or_error(mappings)) } }
        @if let Some(volume) = &volume { section #snapshots data-live { (volume.tree) } }
        h2 { "Recent events" }
        section #events data-live { (or_error(events)) }
    };
    layout::page(&app, &viewer, Page { title: &title, menu_path: list.path(), body })
}

/// The parts that only a volume's page has.
struct VolumeSections {
    facts: Markup,
    throttled: Markup,
    moving: Markup,
    connect: Markup,
    tree: Markup,
}

async fn volume_sections(
    name: &str,
    viewer: &Viewer,
    poll: &ClusterPoll,
    io: &IoTotals,
) -> Result<Option<VolumeSections>, MdmError> {
    let request = ListRequest { stale: false, name: name.to_owned(), brief: false };
    let Some(volume) = mdm_read!(viewer.caller, Admin.list_volumes(request))?.volumes.pop() else {
        return Ok(None);
    };
    let (facts, tree) = match snapshots_section::render(&volume, viewer, poll).await {
        Ok(tree) => (tree.facts, tree.section),
        Err(error) => (html! {}, or_error(Err(error))),
    };
    let facts = html! { (facts) (offsite_sections::volume_facts(&volume, &poll.offsite, viewer.role)) };
    let moving = move_section::section(name, viewer).await.unwrap_or_default();
    let connect = connect_section::section(&volume, poll, viewer.has_role(UserRole::Operator));
    let clients: Vec<_> =
        io.throttled.iter().filter(|(id, _)| *id == volume.id).map(|(_, name)| name.as_str()).collect();
    let throttled = html! { @if !clients.is_empty() {
        p.moving { span.state.busy { "throttled" } "Its limits delay requests on " (format_names(&clients)) "." }
    } };
    Ok(Some(VolumeSections { facts, throttled, moving, connect, tree }))
}

/// Renders the cells of an object's row as the entries of a description list.
pub(super) fn facts(list: List, row: &[Cell]) -> Markup {
    html! { @for at in page_columns::in_facts(list) { (fact(list, list.columns()[at], &row[at])) } }
}

/// Renders one property, unless it has no value. Labels are shown in full, because a list cuts them off.
fn fact(list: List, Column { key, title, .. }: Column, cell: &Cell) -> Markup {
    let value = match cell {
        Cell::Text(Text::Plain(text) | Text::Id(text)) if text.is_empty() => return html! {},
        Cell::Text(Text::Names(names)) if names.is_empty() => html! { "none" },
        Cell::Text(Text::Names(labels)) if key == LABELS => list_table::labels(list, labels, usize::MAX),
        _ => cell.content(),
    };
    html! { div { dt { (title) } dd { (value) } } }
}

/// Renders a page section whose MDM call failed as an error message, so that the rest of the page still shows.
pub(super) fn or_error(part: Result<Markup, MdmError>) -> Markup {
    part.unwrap_or_else(|error| html! { p.notice.bad { (explain(&error)) } })
}
