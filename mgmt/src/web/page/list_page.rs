//! The console's pages that list objects.

use std::sync::Arc;

use axum::{
    extract::{Query, State},
    response::Response,
};
use maud::{Markup, html};
use pflex_admin::mdm_read;
use pflex_proto::pb::{AuditTokensRequest, UserRole};

use super::{
    channels_section,
    form_submission::unreadable_page,
    layout::{self, Page},
    link_matrix,
    list_table::ListTable,
    offsite_sections,
    overview::{alert_cards, list_picture, page_without_leader},
    prose::prose,
    row_menu::RowMenu,
};
use crate::{
    cluster::explain,
    login::Viewer,
    web::{
        App,
        action::{FormLocation, forms},
        bulk,
        lists::{
            List,
            table::{self, Cell},
        },
    },
};

const SEVERITIES: [(&str, &str); 3] =
    [("", "Any severity"), ("warning", "Warning or critical"), ("critical", "Critical")];
const PERIODS: [(&str, &str); 4] =
    [("", "Any time"), ("1", "Last hour"), ("24", "Last 24 hours"), ("168", "Last 7 days")];

/// Serves the console page that lists objects of one kind.
pub(crate) async fn list(
    list: List,
    State(app): State<Arc<App>>,
    viewer: Viewer,
    Query(mut query): Query<table::Query>,
) -> Response {
    if matches!(list, List::Members | List::Rebuilds) && viewer.view(&app).unresponsive.is_some() {
        return page_without_leader(list, &app, &viewer);
    }
    if query.sort.is_empty() {
        list.default_sort().clone_into(&mut query.sort);
    }
    let table = match list.searched_table(&app, &viewer, &query).await {
        Ok(table) => table.filter_and_sort(&query),
        Err(error) => return unreadable_page(list, &app, &viewer, &error),
    };
    let view = viewer.view(&app);
    let bar = bulk::bar(list, &viewer);
    let rows = {
        let menu = |row: &[Cell]| RowMenu::of_row(list, row, &app, &viewer);
        ListTable { list, without: "", is_selectable: bar.is_some(), menu: &menu }.page(&table.rows, &query)
    };
    let has_labels = list.columns().iter().any(|column| column.key == table::LABELS);
    let body = html! {
        div.list-title {
            h1 { (list.title()) }
            @if !list.related().is_empty() {
                nav.related aria-label="Related pages" { @for other in list.related() {
                    @if viewer.may_view(*other) { a href=(other.path()) { (other.title()) } }
                } }
            }
        }
        (list_picture(list, &view))
        @if list == List::Alerts { (channels_section::section(&app, &viewer, &view).await) }
        @if list == List::Links {
            section #matrix data-live { (link_matrix::section(&viewer).await) }
            h2 { "All links" }
        }
        div #warning data-live {
            @if let Some(warning) = &table.warning { p.notice.bad { "Warning: " (prose(warning)) } }
        }
        @if list == List::Tokens && !viewer.is_live { (audit(&viewer).await) }
        @if list == List::Members && viewer.has_role(UserRole::Admin) {
            (crate::web::backup_download::download_link())
            (crate::web::support_bundle::download_link())
        }
        (forms(FormLocation::List(list), "", &[], &app, &viewer).await)
        @if list == List::Alerts {
            section #open-alerts data-live aria-label="Open alerts" { (alert_cards(&view.alerts, &viewer)) }
            h2 { "History" }
        }
        @if !list.sections().is_empty() {
            (offsite_sections::sections(list, &app, &viewer).await)
            h2 { "All " (list.title().to_lowercase()) }
        }
        form.filter method="get" role="search" {
            input type="hidden" name="sort" value=(query.sort);
            input type="hidden" name="down" value=(query.down);
            label {
                span.hidden { "Filter" }
                input type="search" name="q" value=(query.q) autocomplete="off" autocapitalize="off"
                    placeholder=(if has_labels { "Filter by text or key=value" } else { "Filter" });
            }
            @if list == List::Events {
                (choice("severity", "Severity", &query.severity, &SEVERITIES))
                (choice("hours", "Period", &query.hours, &PERIODS))
            }
            button.plain { "Apply" }
        }
        @if let Some(bar) = bar { (bar) }
        section #rows data-live { (rows) }
    };
    layout::page(&app, &viewer, Page { title: list.title(), menu_path: list.path(), body })
}

/// Renders a part of the filter that has fixed values.
fn choice(name: &str, label: &str, chosen: &str, options: &[(&str, &str)]) -> Markup {
    html! { label.choice {
        span.hidden { (label) }
        select name=(name) {
            @for (value, text) in options { option value=(value) selected[*value == chosen] { (text) } }
        }
    } }
}

/// Renders the integrity check of the IO token audit log. It verifies the whole log, so automatic page refreshes skip
/// it.
async fn audit(viewer: &Viewer) -> Markup {
    let reply = match mdm_read!(viewer.caller, Tokens.audit(AuditTokensRequest::default())) {
        Ok(reply) => reply,
        Err(error) => return html! { p.notice.bad { (explain(&error)) } },
    };
    html! {
        @if reply.broken_at == 0 {
            p.notice { "The token audit log is intact: the hash chain of its " (reply.records) " records is valid." }
        } @else {
            p.notice.bad { "The token audit log was altered: its hash chain breaks at record " (reply.broken_at) "." }
        }
        p.hint { "Latest hash; store it elsewhere to detect later changes to the log: " code { (reply.head) } }
    }
}
