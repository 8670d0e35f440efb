//! The console's `/health` and `/metrics` endpoints. Probes and scrapers do not authenticate, so these expose nothing
//! about the cluster but its id.

use std::sync::Arc;

use axum::{
    extract::State,
    http::{HeaderMap, header},
    response::{IntoResponse as _, Response},
};
use pflex_common::telemetry::pages::{Answer, Health};

use super::App;
use crate::{cluster::View, show};

/// Returns the console's own health. An unresponsive cluster is reported but does not fail the check: the console is
/// needed most during an outage.
pub(crate) fn health(view: &View, database: bool) -> Health {
    let silent_ms = view.silent_ms(show::now_ms());
    let cluster = match (silent_ms, &view.reading) {
        (Some(silent_ms), _) => format!("no MDM leader has answered for {}", show::duration(silent_ms)),
        (None, None) => "no MDM leader has answered yet".to_owned(),
        (None, Some(_)) => "the MDM leader is reachable".to_owned(),
    };
    let said = if database { "writable" } else { "failing; see the console's log" };
    Health::default().check("cluster", true, cluster).check("database", database, said)
}

pub(super) async fn well(State(app): State<Arc<App>>) -> Response {
    answer(app.telemetry.health())
}

pub(super) async fn metrics(State(app): State<Arc<App>>, headers: HeaderMap) -> Response {
    let accept = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    answer(app.telemetry.metrics(accept).await)
}

fn answer(Answer { status, content_type, body }: Answer) -> Response {
    (status, [(header::CONTENT_TYPE, content_type)], body).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Reading;

    #[test]
    fn a_console_is_well_when_its_file_works_whatever_the_cluster_does() {
        let view = |reading: Option<Reading>, silent_for_ms: Option<u64>| View {
            reading: reading.map(Arc::new),
            silent: silent_for_ms.map(|ms| (show::now_ms() - ms, "why".to_owned())),
            ..View::default()
        };
        let answers = || Some(Reading::default());
        assert!(health(&view(answers(), None), true).is_well());
        assert!(health(&view(answers(), Some(3_000)), true).is_well(), "an election");
        assert!(health(&view(answers(), Some(30_000)), true).is_well());
        assert!(health(&view(None, None), true).is_well());
        assert!(!health(&view(answers(), None), false).is_well());
    }
}
