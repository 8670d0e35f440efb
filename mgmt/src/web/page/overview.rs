//! The console's overview page: data safety, activity and open alerts. It is rendered from the last cluster poll,
//! without calls to the cluster.

use std::sync::Arc;

use axum::{
    extract::{Query, State},
    response::Response,
};
use maud::{Markup, html};
use pflex_proto::pb::{Event, UserRole};

use super::{
    banner,
    charts::{self, RangeQuery, points},
    layout::{self, Page},
    offsite_sections,
    prose::prose,
    quorum_diagram, running_jobs, topology_diagram, why,
};
use crate::{
    alert::Alert,
    cluster::{ClusterPoll, ClusterView, is_serving},
    formatting,
    login::Viewer,
    metric_downsampling::{Metric, Point, seconds_until_full},
    web::{
        App,
        lists::{
            List,
            rows::server_state,
            table::{Tone, bar, time},
        },
        percent_encode,
    },
};

/// How much usage history the forecast of when the cluster will be full is based on.
const TREND_S: u64 = 7 * 86_400;
/// Maximum alerts and jobs on the overview, so that they do not push everything else off the screen.
const MAX_ALERTS: usize = 5;
const MAX_JOBS: usize = 4;
/// Maximum jobs on the Rebuilds page.
const MAX_LISTED_JOBS: usize = 100;

pub(crate) async fn overview(State(app): State<Arc<App>>, viewer: Viewer, Query(asked): Query<RangeQuery>) -> Response {
    let view = app.monitor.view();
    let charts = charts::overview(&app, view.poll.as_ref().map_or(&[], |poll| &poll.warnings), &asked).await;
    let trend = points(&app, Metric::UsedBytes, TREND_S).await;
    let body = html! {
        h1.hidden { "Overview" }
        @match &view.poll {
            None => p { "The cluster has not answered yet. This page updates as soon as it does." },
            Some(reading) => {
                section #answer data-live { (banner::banner(&reading.status, view.unresponsive.is_some())) }
                section #open-alerts data-live aria-label="Alerts" {
                    (alert_cards(&view.alerts[..view.alerts.len().min(MAX_ALERTS)], &viewer))
                    @if view.alerts.len() > MAX_ALERTS {
                        p { a href="/alerts" { "All " (view.alerts.len()) " open alerts" } }
                    }
                }
                section #figures data-live { (summary_cards(reading, &view, &trend)) }
                div.columns { (quorum_card(&view)) (jobs_card(&view, MAX_JOBS)) }
                (charts)
                h2 { "Topology" }
                section #map .card data-live { (topology_diagram::diagram(reading, &view.stats.device_usage)) }
                div.columns.activity {
                    section { h2 { "Recent events" } div #events data-live { (event_list(&reading.events)) } }
                    section { h2 { "Busiest volumes" } div #busiest data-live { (busiest(&view)) } }
                }
            }
        }
    };
    layout::page(&app, &viewer, Page { title: "Overview", menu_path: "/", body })
}

/// Renders the part of the overview that a list's page repeats above its table, if any.
pub(crate) fn list_picture(list: List, view: &ClusterView) -> Markup {
    html! {
        @if list == List::Members { div.picture { (quorum_card(view)) } }
        @if list == List::Rebuilds { div.picture { (jobs_card(view, MAX_LISTED_JOBS)) } }
    }
}

/// Renders the Cluster or Rebuilds page from the last poll, for when no leader can provide its list.
pub(crate) fn page_without_leader(list: List, app: &App, viewer: &Viewer) -> Response {
    let title = list.title();
    let menu_path = list.path();
    let body = html! { h1 { (title) } (list_picture(list, &app.monitor.view())) };
    layout::page(app, viewer, Page { title, menu_path, body })
}

fn quorum_card(view: &ClusterView) -> Markup {
    html! { section #quorum .card data-live {
        h2 { "Quorum" }
        @if let Some(poll) = &view.poll { (quorum_diagram::diagram(&poll.status, view.unresponsive.is_none())) }
    } }
}

fn jobs_card(view: &ClusterView, limit: usize) -> Markup {
    html! { section #jobs .card data-live {
        h2 { "Running jobs" @if view.unresponsive.is_some() { " " span.hint { "last known" } } }
        @if let Some(poll) = &view.poll { (running_jobs::list(poll, limit)) }
    } }
}

fn summary_cards(reading: &ClusterPoll, view: &ClusterView, trend: &[Point]) -> Markup {
    let status = &reading.status;
    let count = |all: usize, well: usize, noun: &str, list: List| {
        html! { a.figure.warning[well < all] href=(list.path()) { (well) " of " (all) } " " (noun) }
    };
    let servers = reading.servers.iter().filter(|row| server_state(row) == "ACTIVE").count();
    let devices = || reading.servers.iter().flat_map(|row| &row.devices);
    let in_service = devices().filter(|device| device.alive).count();
    let clients = reading.clients.iter().filter(|row| is_serving(row)).count();
    let full_at = status.writable_bytes.map_or(status.capacity_bytes, |left| status.used_bytes.saturating_add(left));
    let full_in = seconds_until_full(trend, full_at as f64);
    html! {
        dl.facts {
            div.card {
                dt { "Capacity" }
                dd {
                    @let used = formatting::percent(status.used_bytes, status.capacity_bytes);
                    a.figure href="/pools" { (used) " %" } " used"
                }
                dd { (bar(status.used_bytes, status.capacity_bytes)) }
                dd.hint title="Spare capacity is excluded." {
                    (formatting::size(status.used_bytes)) " of " (formatting::size(status.capacity_bytes))
                    @if let Some(left) = status.writable_bytes { "; " span.phrase { (formatting::size(left)) " left" } }
                    @if let Some(seconds) = full_in {
                        "; full in " (formatting::duration(seconds * 1_000)) " at the current rate"
                    }
                }
            }
            div.card {
                dt { "Servers" }
                dd { (count(reading.servers.len(), servers, "active", List::Servers)) }
                dd.hint { a href="/devices" { (in_service) " of " (devices().count()) " devices" } " in service" }
            }
            div.card {
                dt { "Volumes" }
                @if reading.has_map { dd {
                    a.figure href="/volumes" { (reading.volumes) }
                    @if reading.volumes == 1 { " volume" } @else { " volumes" }
                    @if reading.snapshots > 0 {
                        ", " span.phrase { (reading.snapshots) " snapshot" @if reading.snapshots > 1 { "s" } }
                    }
                } }
                dd.hint { (formatting::size(status.provisioned_bytes)) " provisioned" }
            }
            div.card {
                dt { "Clients" }
                dd { (count(reading.clients.len(), clients, "active", List::Clients)) }
                @let mappings: u64 = reading.clients.iter().map(|row| u64::from(row.volumes)).sum();
                dd.hint { a href="/mappings" { (mappings) @if mappings == 1 { " mapping" } @else { " mappings" } } }
            }
        }
        (offsite_sections::cards(&reading.offsite))
        @if view.stats.io.unanswered > 0 {
            p.hint { (view.stats.io.unanswered) " clients did not report IO statistics; the charts omit them." }
        }
    }
}

/// Renders the open alerts, with an Acknowledge button where the user may acknowledge one.
pub(crate) fn alert_cards(alerts: &[Alert], viewer: &Viewer) -> Markup {
    html! {
        @for alert in alerts.iter().take(50) {
            article class={ "alert " (Tone::from_state(alert.finding.severity.as_str()).class()) } {
                div {
                    span class={ "state " (Tone::from_state(alert.finding.severity.as_str()).class()) } {
                        (alert.finding.severity.as_str())
                    }
                    " " strong { (why::object_link(&alert.finding.object)) } ": " (prose(&alert.finding.text))
                    p.hint {
                        "since " (time(alert.raised_at_ms))
                        @if let Some((who, _)) = &alert.acknowledged { "; acknowledged by " (who) }
                    }
                }
                @if alert.acknowledged.is_none() && viewer.has_role(UserRole::Operator) {
                    form method="post" action="/do/alerts/acknowledge" {
                        input type="hidden" name="csrf" value=(viewer.csrf());
                        input type="hidden" name="alert" value=(alert.id);
                        button.plain { "Acknowledge" }
                    }
                }
            }
        }
        @if alerts.len() > 50 { p { (alerts.len() - 50) " more are in the history below." } }
    }
}

pub(crate) fn event_list(events: &[Event]) -> Markup {
    html! {
        ol.events { @for event in events.iter().rev() {
            li {
                (time(event.at_ms))
                div {
                    @if event.severity != "info" {
                        span class={ "state " (Tone::from_state(&event.severity).class()) } { (event.severity) } " "
                    }
                    strong { (prose(&event.object)) } " " (prose(&event.what))
                    @if !event.who.is_empty() { " " span.hint.phrase { "· by " (prose(&event.who)) } }
                }
            }
        } }
        @if events.is_empty() { p.hint { "No recent events." } }
    }
}

fn busiest(view: &ClusterView) -> Markup {
    let busiest = &view.stats.io.busiest;
    let peak = busiest.iter().map(|io| io.bytes_per_second as u64).max().unwrap_or(0);
    html! {
        @if busiest.is_empty() {
            p.card.idle { "No volume has IO at the moment." }
        } @else {
            ol.card.busiest { @for io in busiest {
                li {
                    a href={ "/volumes/" (percent_encode(&io.volume)) } { (io.volume) } " on " (io.sdc)
                    svg aria-hidden="true" {
                        rect width={ (formatting::percent(io.bytes_per_second as u64, peak)) "%" } {}
                    }
                    span.hint {
                        (formatting::size(io.bytes_per_second as u64)) "/s, "
                        (format!("{:.0}", io.reads_per_second + io.writes_per_second)) " requests/s"
                    }
                }
            } }
        }
    }
}
