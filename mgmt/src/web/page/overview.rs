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
    charts::{self, RangeQuery, points},
    layout::{self, Page},
    topology_diagram, why,
};
use crate::{
    alert::{Alert, Rule},
    cluster::{ClusterPoll, ClusterView},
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

/// Raft log lag from which a follower is shown as behind; less is normal replication delay.
const LAG_THRESHOLD: u64 = 100;
/// How much usage history the forecast of when the cluster will be full is based on.
const TREND_S: u64 = 7 * 86_400;

pub(crate) async fn overview(State(app): State<Arc<App>>, viewer: Viewer, Query(asked): Query<RangeQuery>) -> Response {
    let view = app.monitor.view();
    let charts = charts::overview(&app, view.poll.as_ref().map_or(&[], |poll| &poll.events), &asked).await;
    let trend = points(&app, Metric::UsedBytes, TREND_S).await;
    let body = html! {
        h1.hidden { "Overview" }
        @match &view.poll {
            None => p { "The cluster has not answered yet. This page updates as soon as it does." },
            Some(reading) => {
                section #answer data-live { (health_summary(reading, &view)) }
                section #open-alerts data-live aria-label="Alerts" { (alert_cards(&view.alerts, &viewer)) }
                section #figures data-live { (summary_cards(reading, &view, &trend)) }
                (charts)
                div.columns {
                    section { h2 { "Topology" } div #map data-live { (topology_diagram::diagram(reading, &view.stats.device_usage)) } }
                    section { h2 { "Busiest volumes" } div #busiest data-live { (busiest(&view)) } }
                }
                h2 { "Recent events" }
                section #events data-live { (event_list(&reading.events)) }
            }
        }
    };
    layout::page(&app, &viewer, Page { title: "Overview", menu_path: "/", body })
}

/// Renders the cluster health summary, with the MDM's health reasons that no open alert covers.
fn health_summary(reading: &ClusterPoll, view: &ClusterView) -> Markup {
    let (tone, said) = match (view.unresponsive.is_some(), reading.health()) {
        (true, _) => (Tone::Bad, "The cluster is not responding. This is its last known state."),
        (false, "ok") => (Tone::Good, "All data is safe."),
        (false, _) if reading.status.pgs_unavailable > 0 => (Tone::Bad, "Some data is unavailable."),
        (false, _) if view.alerts.iter().any(|alert| alert.finding.rule == Rule::Redundancy) => {
            (Tone::Bad, "All data is available, but another disk failure would lose data.")
        }
        (false, _) if reading.status.pgs_degraded > 0 => {
            (Tone::Warning, "All data is available, with reduced redundancy.")
        }
        (false, "degraded") => (Tone::Warning, "All data is safe, but there are warnings."),
        (false, _) => (Tone::Bad, "The cluster has a critical problem."),
    };
    let is_alert = |object: &str| view.alerts.iter().any(|alert| alert.finding.object == object);
    let reasons = reading.status.reasons.iter().filter(|reason| !is_alert(&reason.object));
    html! {
        div class={ "answer " (tone.class()) } {
            p.said { (said) }
            ul { @for reason in reasons.take(8) {
                li { (why::object_link(&reason.object)) ": " (reason.why) }
            } }
        }
    }
}

fn summary_cards(reading: &ClusterPoll, view: &ClusterView, trend: &[Point]) -> Markup {
    let status = &reading.status;
    let up = status.members.iter().filter(|member| member.state == "up").count();
    let lag = status.members.iter().map(|member| member.lag).max().unwrap_or(0);
    let count = |all: usize, well: usize, noun: &str, list: List| {
        html! { a href=(list.path()) { (well) " of " (all) } " " (noun) }
    };
    let servers = reading.servers.iter().filter(|row| server_state(row) == "ACTIVE").count();
    let devices = || reading.servers.iter().flat_map(|row| &row.devices);
    let clients = reading.clients.iter().filter(|row| row.status == "ACTIVE").count();
    let full_at = status.writable_bytes.map_or(status.capacity_bytes, |left| status.used_bytes.saturating_add(left));
    let full_in = seconds_until_full(trend, full_at as f64);
    html! {
        dl.facts {
            div {
                dt { "Quorum" }
                dd { (up) " of " (status.members.len()) " MDMs active" }
                dd.hint {
                    @if status.leader > 0 { "MDM " (status.leader) " is the leader, term " (status.term) } @else { "no known leader" }
                    @if lag > LAG_THRESHOLD { ", the slowest follower is " (lag) " log entries behind" }
                }
            }
            div {
                dt { "Capacity" }
                dd { (bar(status.used_bytes, status.capacity_bytes)) " " (formatting::percent(status.used_bytes, status.capacity_bytes)) " % used" }
                dd.hint {
                    (formatting::size(status.used_bytes)) " of " (formatting::size(status.capacity_bytes)) ", excluding spare capacity"
                    @if let Some(left) = status.writable_bytes { "; " (formatting::size(left)) " left" }
                    @if let Some(seconds) = full_in { "; full in " (formatting::duration(seconds * 1_000)) " at the current rate" }
                }
            }
            div {
                dt { "Rebuild" }
                @for rebuild in reading.rebuilds.iter().take(3) {
                    @let all = rebuild.groups_done + rebuild.groups_left;
                    dd {
                        progress max=(all.max(1)) value=(rebuild.groups_done) aria-label="placement groups done" {}
                        " " a href="/rebuilds" { (rebuild.pool) } ": " (rebuild.kind) " " (rebuild.state) ", " (rebuild.groups_done) " of " (all) " placement groups"
                    }
                    dd.hint {
                        @if let Some(rate) = rebuild.bytes_per_second { (formatting::size(rate)) " per second" }
                        @if let Some(eta_ms) = rebuild.eta_ms { ", done in " (formatting::duration(eta_ms)) }
                        @if !rebuild.waits_for.is_empty() { " waiting: " (rebuild.waits_for.join(", ")) }
                    }
                }
                @if reading.rebuilds.is_empty() { dd { "None in progress" } dd.hint { "no replicas are being rebuilt or moved" } }
            }
            div {
                dt { "Inventory" }
                dd { (count(reading.servers.len(), servers, "servers active", List::Servers)) }
                dd { (count(devices().count(), devices().filter(|device| device.alive).count(), "devices in service", List::Devices)) }
                dd { (count(reading.clients.len(), clients, "clients active", List::Clients)) }
                @if reading.has_map { dd {
                    a href="/volumes" { (reading.volumes) } @if reading.volumes == 1 { " volume" } @else { " volumes" }
                    @if reading.snapshots > 0 { ", " (reading.snapshots) " snapshot" }
                    @if reading.snapshots > 1 { "s" }
                } }
            }
        }
        @if view.stats.io.unanswered > 0 { p.hint { (view.stats.io.unanswered) " clients did not report IO statistics; the charts omit them." } }
    }
}

/// Renders the open alerts, with an Acknowledge button where the user may acknowledge one.
pub(crate) fn alert_cards(alerts: &[Alert], viewer: &Viewer) -> Markup {
    html! {
        @for alert in alerts.iter().take(50) {
            article class={ "alert " (Tone::from_state(alert.finding.severity.as_str()).class()) } {
                div {
                    span class={ "state " (Tone::from_state(alert.finding.severity.as_str()).class()) } { (alert.finding.severity.as_str()) }
                    " " strong { (why::object_link(&alert.finding.object)) } ": " (alert.finding.text)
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
                (time(event.at_ms)) " "
                @if event.severity != "info" { span class={ "state " (Tone::from_state(&event.severity).class()) } { (event.severity) } " " }
                strong { (event.object) } " " (event.what) " " span.hint { (event.who) }
            }
        } }
        @if events.is_empty() { p.hint { "No recent events." } }
    }
}

fn busiest(view: &ClusterView) -> Markup {
    let busiest = &view.stats.io.busiest;
    html! {
        ol.busiest { @for io in busiest {
            li {
                a href={ "/volumes/" (percent_encode(&io.volume)) } { (io.volume) } " on " (io.sdc) ": "
                (formatting::size(io.bytes_per_second as u64)) "/s, " (format!("{:.0}", io.reads_per_second + io.writes_per_second)) " requests/s"
            }
        } }
        @if busiest.is_empty() { p.hint { "No volume has IO at the moment." } }
    }
}
