//! The console's web server: server-rendered pages that load nothing from other origins, and an HTTP API with the same
//! content.

mod action;
mod alert_settings;
mod api_collections;
mod assets;
mod backup_download;
mod bulk;
mod headers_and_conn_limits;
mod health_and_metrics;
mod history_api;
mod lists;
mod live_updates;
mod login;
mod openapi;
pub(crate) mod page;
pub(crate) mod projects;
pub(crate) mod rest_api_handlers;
mod support_bundle;
pub(crate) mod unknown_field_warnings;

use std::{fmt::Write as _, net::IpAddr, sync::Arc};

use axum::{
    Router,
    extract::{DefaultBodyLimit, Request, State},
    http::StatusCode,
    middleware,
    response::Response,
    routing::{MethodRouter, get, post},
};
use pflex_common::{mdm::MdmClient, telemetry::http_pages::Pages};
use tokio::sync::Semaphore;

use crate::{
    cluster::Monitor,
    login::Sessions,
    notify::{Notifier, Sharing},
    powerflex_api::{self, Gateway},
    store::Store,
};
pub(crate) use action::Action;
pub(crate) use headers_and_conn_limits::{Connections, RemoteClient, TcpPeer};
pub(crate) use health_and_metrics::health;
pub(crate) use lists::List;
pub(crate) use lists::offsite::Catalog;
pub(crate) use live_updates::MAX_STREAMS;

/// Maximum size of the form or JSON body of a request to the web console.
const MAX_BODY_BYTES: usize = 64 << 10;

/// State shared by all HTTP handlers of the console.
pub(crate) struct App {
    pub(crate) monitor: Monitor,
    pub(crate) sessions: Sessions,
    pub(crate) store: Store,
    pub(crate) mdm: MdmClient,
    pub(crate) notifier: Notifier,
    pub(crate) sharing: Sharing,
    pub(crate) gateway: Gateway,
    pub(crate) backups: Catalog,
    /// The name of the session cookie. It includes the console's port, because browsers send a host's cookies to all of
    /// its ports, and a host may run the consoles of several clusters.
    pub(crate) cookie: String,
    /// The address of the TLS-terminating reverse proxy in front of the console, if any.
    pub(crate) tls_proxy: Option<IpAddr>,
    /// The telemetry endpoints that every pflex process serves.
    pub(crate) telemetry: Pages,
    /// Limits the number of event streams that push live updates to open console pages.
    pub(crate) live_streams: Arc<Semaphore>,
}

/// Builds the HTTP router for all of the web console's pages and APIs.
pub(crate) fn router(app: Arc<App>) -> Router {
    routes()
        .router
        .fallback(fallback)
        .layer(middleware::from_fn(unknown_field_warnings::warn_of_unknown_parameters))
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .layer(middleware::map_response(headers_and_conn_limits::harden))
        .with_state(app)
}

/// Handles paths that match no console route: serves the PowerFlex-compatible REST API, or 404.
async fn fallback(State(app): State<Arc<App>>, client: RemoteClient, request: Request) -> Response {
    let path = request.uri().path();
    if powerflex_api::is_gateway_path(path) {
        powerflex_api::serve(app, client, request).await
    } else if path.starts_with("/api/") {
        rest_api_handlers::error_response(StatusCode::NOT_FOUND, "no such API path; see /api/v1/openapi.json")
    } else {
        page::layout::error_page(StatusCode::NOT_FOUND, "Page not found", "The console has no page at this address.")
    }
}

/// An HTTP router with its list of paths, which axum does not expose. A test compares the paths with the OpenAPI
/// document.
#[derive(Default)]
struct Routes {
    router: Router<Arc<App>>,
    paths: Vec<String>,
}

impl Routes {
    fn route(mut self, address: &str, to: MethodRouter<Arc<App>>) -> Self {
        self.paths.push(address.to_owned());
        let to = to.layer(axum::Extension(projects::Route(address.into())));
        Self { router: self.router.route(address, to), ..self }
    }
}

fn routes() -> Routes {
    let mut routes = Routes::default()
        .route("/", get(page::overview::overview))
        .route("/why", get(page::why::page))
        .route("/login", get(login::login_page).post(login::login))
        .route("/logout", post(login::logout))
        .route("/live", get(live_updates::stream_updates))
        .route("/do/{list}/{verb}", get(page::form_submission::form_page).post(page::form_submission::perform))
        .route("/bulk/{list}/{verb}", get(bulk::without_selection).post(bulk::submit))
        .route("/assets/{name}", get(assets::asset))
        .route("/health", get(health_and_metrics::serve_health))
        .route("/metrics", get(health_and_metrics::metrics))
        .route("/api/v1/status", get(rest_api_handlers::status))
        .route("/api/v1/samples", get(rest_api_handlers::samples))
        .route(history_api::PATH, get(history_api::history))
        .route("/api/v1/why", get(rest_api_handlers::why))
        .route("/api/v1/volumes/busiest", get(rest_api_handlers::busiest))
        .route("/api/v1/alerts/channels", get(rest_api_handlers::channels))
        .route("/api/v1/tokens/audit", get(rest_api_handlers::audit))
        .route(alert_settings::PATH, get(alert_settings::show))
        .route(backup_download::PATH, get(backup_download::download))
        .route(support_bundle::PATH, get(support_bundle::download))
        .route("/api/v1/openapi.json", get(async || axum::Json(openapi::document())))
        .route("/api/v1/snapshots", get(rest_api_handlers::snapshots))
        .route(ACTION, post(rest_api_handlers::perform).get(rest_api_handlers::object));
    for list in List::ALL {
        routes = routes
            .route(list.path(), get(move |app, viewer, query| page::list_page::list(list, app, viewer, query)))
            .route(
                &format!("/api/v1{}", list.path()),
                get(move |app, viewer, query| rest_api_handlers::list(list, app, viewer, query)),
            );
        if list == List::NODES {
            routes = routes.route("/nodes/{name}", get(page::node_detail::node));
        } else if let Some(noun) = list.noun() {
            let page =
                move |app, viewer, name, range| page::object_detail::object(list, noun, app, viewer, name, range);
            routes = routes.route(&format!("{}/{{name}}", list.path()), get(page));
        }
    }
    routes
}

/// The API route shared by all console actions; `{list}/{verb}` is the action's path in the action table.
/// A GET reads the object that the last segment names: a route of its own would hide the list's actions.
const ACTION: &str = "/api/v1/{list}/{verb}";

pub(crate) fn percent_encode(text: &str) -> String {
    let mut encoded = String::new();
    for byte in text.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => encoded.push(char::from(byte)),
            _ => write!(encoded, "%{byte:02X}").expect("writing to a string does not fail"),
        }
    }
    encoded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_api_route_is_in_the_openapi_document() {
        let document = openapi::document();
        let served = routes().paths.into_iter().filter(|address| address.starts_with("/api/"));
        // Skip the route that all console actions share: the OpenAPI document lists each action separately.
        let served: Vec<_> = served.filter(|address| address != ACTION).collect();
        assert!(served.len() > List::ALL.len());
        let missing: Vec<_> =
            served.iter().filter(|address| !document["paths"][address.as_str()]["get"].is_object()).collect();
        assert!(missing.is_empty(), "{missing:?}");
    }

    #[test]
    fn reserved_url_characters_are_encoded() {
        assert_eq!(super::percent_encode("a b/ü?&\"<"), "a%20b%2F%C3%BC%3F%26%22%3C");
    }
}
