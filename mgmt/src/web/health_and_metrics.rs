//! The console's `/health` and `/metrics` endpoints. Probes and scrapers do not authenticate, so these expose nothing
//! about the cluster but its id.

use std::sync::Arc;

use axum::{
    extract::State,
    http::{HeaderMap, header},
    response::{IntoResponse as _, Response},
};
use pflex_common::telemetry::http_pages::{Health, PageResponse};

use super::App;
use crate::{cluster::ClusterView, formatting};

/// Returns the console's own health. An unresponsive cluster is reported but does not fail the check: the console is
/// needed most during an outage.
pub(crate) fn health(view: &ClusterView, database: bool) -> Health {
    let silent_ms = view.unresponsive_ms(formatting::now_ms());
    let cluster = match (silent_ms, &view.poll) {
        (Some(silent_ms), _) => format!("no MDM leader has answered for {}", formatting::duration(silent_ms)),
        (None, None) => "no MDM leader has answered yet".to_owned(),
        (None, Some(_)) => "the MDM leader is reachable".to_owned(),
    };
    let database_state = if database { "writable" } else { "failing; see the console's log" };
    Health::default().check("cluster", true, cluster).check("database", database, database_state)
}

pub(super) async fn serve_health(State(app): State<Arc<App>>) -> Response {
    to_response(app.telemetry.health())
}

pub(super) async fn metrics(State(app): State<Arc<App>>, headers: HeaderMap) -> Response {
    let accept = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    to_response(app.telemetry.metrics(accept).await)
}

fn to_response(PageResponse { status, content_type, body }: PageResponse) -> Response {
    (status, [(header::CONTENT_TYPE, content_type)], body).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::ClusterPoll;

    #[test]
    fn console_health_depends_only_on_its_database() {
        let view = |poll: Option<ClusterPoll>, silent_for_ms: Option<u64>| ClusterView {
            poll: poll.map(Arc::new),
            unresponsive: silent_for_ms.map(|ms| (formatting::now_ms() - ms, "why".to_owned())),
            ..ClusterView::default()
        };
        let answers = || Some(ClusterPoll::default());
        assert!(health(&view(answers(), None), true).is_healthy());
        assert!(health(&view(answers(), Some(3_000)), true).is_healthy(), "an election");
        assert!(health(&view(answers(), Some(30_000)), true).is_healthy());
        assert!(health(&view(None, None), true).is_healthy());
        assert!(!health(&view(answers(), None), false).is_healthy());
    }
}
