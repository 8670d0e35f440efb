//! The frame common to all console pages: navigation, cluster health and the logged-in user.

use axum::{
    http::StatusCode,
    response::{Html, IntoResponse as _, Response},
};
use maud::{DOCTYPE, Markup, html};
use pflex_proto::health::Severity;

use super::{menu::menu, prose::prose};
use crate::{
    cluster::{ClusterName, ClusterView},
    formatting,
    login::Viewer,
    web::{
        App,
        lists::{List, rows::role_name},
    },
};

/// A console page's own content, without the header and menu that all pages share.
pub(crate) struct Page<'a> {
    pub(crate) title: &'a str,
    /// The URL path of the console menu entry that is highlighted on this page.
    pub(crate) menu_path: &'a str,
    pub(crate) body: Markup,
}

/// Renders a whole console page, with its header and menu, for a logged-in user.
pub(crate) fn page(app: &App, viewer: &Viewer, page: Page<'_>) -> Response {
    let view = viewer.view(app);
    let notice = viewer.session.as_ref().filter(|_| !viewer.is_live).and_then(|session| session.take_notice());
    let open = view.alerts.iter().filter(|alert| alert.acknowledged.is_none()).count();
    let cluster = view.poll.as_ref().map(|poll| ClusterName::of(&poll.status).name).filter(|name| !name.is_empty());
    let body = html! {
        a.skip href="#main" { "Skip to content" }
        header { div.menu {
            div.identity {
                a.brand href="/" {
                    svg viewBox="0 0 16 16" aria-hidden="true" { path d="M1 2h14v3H1zm0 4.5h14v3H1zM1 11h14v3H1z" {} }
                    "pflex"
                }
                span #cluster data-live { @if let Some(name) = &cluster { "cluster " strong { (name) } } }
            }
            (menu(page.menu_path, open, |list| viewer.may_view(list)))
            form.who method="post" action="/logout" {
                input type="hidden" name="csrf" value=(viewer.csrf());
                span #zone { "Times in UTC" }
                span { (viewer.name) " · " (role_name(viewer.role)) @if let Some(project) = &viewer.project { " · " (project.name) } }
                button.plain { "Log out" }
            }
        } }
        // The overview page omits this health line, because it has its own, larger health display.
        @if page.menu_path != "/" {
            section #verdict .verdict-line data-live aria-label="Cluster health" { (health_line(&view, viewer.may_view(List::Alerts))) }
        }
        p #unheard .notice.bad role="alert" hidden { "The console is not responding; this page may be out of date." }
        main #main tabindex="-1" {
            @if let Some(notice) = notice {
                p.notice role="status" { (prose(&notice.text)) }
                @if let Some(command) = notice.command { pre.command { code { (command) } } }
                @for warning in notice.warnings { p.notice.bad role="alert" { "Warning: " (prose(&warning)) "." } }
            }
            (page.body)
        }
    };
    let (health, icon) = tab_health(view.unresponsive.is_some(), view.poll.as_ref().map_or("", |poll| poll.health()));
    // Narrow tabs show only the start of the title, which therefore tells clusters apart.
    let title = [Some(health), cluster.as_deref(), Some(page.title)].into_iter().flatten().collect::<Vec<_>>();
    Html(document(&title.join(" · "), icon, true, &body).into_string()).into_response()
}

/// Returns the cluster's health for the browser tab's title, and the name of the tab's icon.
fn tab_health(is_unresponsive: bool, health: &str) -> (&'static str, &'static str) {
    match health {
        _ if is_unresponsive => ("Not responding", "icon-critical.svg"),
        "" => ("Connecting", "icon.svg"),
        "ok" => ("OK", "icon.svg"),
        "degraded" => ("Degraded", "icon-degraded.svg"),
        _ => ("Critical", "icon-critical.svg"),
    }
}

/// Renders the one-line cluster health summary at the top of console pages.
fn health_line(view: &ClusterView, viewer_has_alerts: bool) -> Markup {
    let health = view.poll.as_ref().map_or("", |reading| reading.health());
    let reasons = view.poll.as_ref().map_or(&[][..], |poll| &poll.status.reasons);
    html! {
        @if let Some((since_ms, why)) = &view.unresponsive {
            span.state.bad { "not responding" }
            @let silent_ms = formatting::now_ms().saturating_sub(*since_ms);
            " The cluster has not answered for " (formatting::duration(silent_ms)) ": " (prose(why)) "."
        } @else if health.is_empty() {
            span.state.quiet { "waiting" } " Connecting to the cluster."
        } @else {
            span class={ "state " (crate::web::lists::table::Tone::from_state(health).class()) } { (health) }
            @match view.alerts.first() {
                Some(alert) => { " " (prose(&alert.finding.object)) ": " (prose(&alert.finding.text)) },
                None if viewer_has_alerts => {
                    " No open alerts."
                    @if let Some(reason) = reasons.iter().find(|reason| reason.level() > Severity::Info) {
                        " " (prose(&reason.object)) ": " (prose(&reason.cause))
                    }
                },
                None => "",
            }
        }
    }
}

/// Renders a console error page, which needs no login.
pub(crate) fn error_page(status: StatusCode, title: &str, why: &str) -> Response {
    let body = html! {
        main.alone { h1 { (title) } p { (why) } p { a href="/" { "Back to the overview" } } }
    };
    (status, Html(shell(title, &body).into_string())).into_response()
}

/// Renders the HTML document of a page that needs no login, and so shows nothing of the cluster.
pub(crate) fn shell(title: &str, body: &Markup) -> Markup {
    document(title, "icon.svg", false, body)
}

/// Renders the HTML document. With `is_live`, the page refreshes as the cluster changes.
fn document(title: &str, icon: &str, is_live: bool, body: &Markup) -> Markup {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (title) " · pflex" }
                link rel="stylesheet" href="/assets/style.css";
                link rel="icon" href={ "/assets/" (icon) } type="image/svg+xml";
                script src="/assets/live.js" defer {}
            }
            body data-follow=[is_live.then_some("/live")] { (body) }
        }
    }
}
