//! An object's detail page: properties, health explanation, actions and events.

use std::sync::Arc;

use axum::{
    extract::{Path, Query, State},
    http::StatusCode,
    response::Response,
};
use maud::{Markup, html};
use pflex_common::mdm::MdmError;
use pflex_proto::pb::{ListEventsRequest, insight_client::InsightClient};

use super::{
    charts::{self, RangeQuery},
    contents_section,
    form_submission::mdm_error_page,
    layout::{self, Page},
    mappings_section,
    overview::event_list,
    snapshots_section,
    why::render_explanation,
};
use crate::{
    cluster::{explain, mdm_read},
    login::Viewer,
    web::{
        App,
        action::{FormLocation, forms},
        lists::{
            List,
            table::{Cell, is_on_pages},
        },
    },
};

const MAX_EVENTS: u32 = 30;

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
        Err(error) => return mdm_error_page(&error),
    };
    let Some(row) = table.rows.first() else {
        return layout::error_page(StatusCode::NOT_FOUND, "Not found", &format!("{noun} “{name}” does not exist"));
    };
    let object = format!("{noun} {name}");
    let events = ListEventsRequest { object: object.clone(), limit: MAX_EVENTS, ..Default::default() };
    let events = mdm_read!(viewer.caller, InsightClient.events(events)).map(|reply| event_list(&reply.events));
    let view = app.monitor.view();
    let known = view.poll.clone().unwrap_or_default();
    let mappings = mappings_section::section(list, &name, &viewer, &known, &view.stats.io.attachments).await;
    let snapshots = if list == List::Volumes { Some(snapshots_section::fetch(&name, &viewer).await) } else { None };
    let contents = contents_section::section(list, &name, &app, &viewer).await;
    let body = html! {
        p.crumbs { a href=(list.path()) { (list.title()) } }
        h1 { (name) }
        section #facts data-live {
            dl { @for (column, cell) in table.columns.iter().zip(row).skip(1) {
                @if is_on_pages(column) { div { dt { (column.1) } dd { (fact(column.0, cell)) } } }
            } }
        }
        (forms(FormLocation::Object(list), &name, row, &app, &viewer).await)
        (charts::section(list, &name, &app, &viewer, &range).await)
        @if let Some(contents) = contents { section #contents data-live { (or_error(contents)) } }
        @if let Some(mappings) = mappings { section #mappings data-live { (or_error(mappings)) } }
        @if let Some(found) = snapshots { section #snapshots data-live { (or_error(found.map(snapshots_section::table))) } }
        h2 { "Health details" }
        section #why data-live { (or_error(render_explanation(&viewer, &object).await)) }
        h2 { "Recent events" }
        section #events data-live { (or_error(events)) }
    };
    layout::page(&app, &viewer, Page { title: &name, menu_path: list.path(), body })
}

/// Renders one property. Labels are shown in full, because no other page has those that a list cuts off.
fn fact(key: &str, cell: &Cell) -> Markup {
    match cell {
        Cell::Names(names) if names.is_empty() => html! { "none" },
        _ if key == "labels" => html! { (cell.text()) },
        _ => cell.content(),
    }
}

/// Renders a page section whose MDM call failed as an error message, so that the rest of the page still shows.
fn or_error(part: Result<Markup, MdmError>) -> Markup {
    part.unwrap_or_else(|error| html! { p.notice.bad { (explain(&error)) } })
}
