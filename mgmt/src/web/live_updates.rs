//! Server-sent events that tell open pages to refresh. Each refresh is authorised again.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{
    extract::State,
    http::StatusCode,
    response::{
        IntoResponse as _, Response,
        sse::{Event, KeepAlive, Sse},
    },
};
use futures::{StreamExt as _, stream};

use super::App;
use crate::{cluster::ClusterView, formatting, login::Viewer};

/// Streams at a time: 200 viewers with several pages each.
pub(crate) const MAX_STREAMS: usize = 1_000;
/// Minimum interval between refreshes of a page.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Keep-alive interval. A page that receives nothing shows a warning.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum lifetime of a stream; reconnecting checks that the session is still valid.
const MAX_STREAM_LIFETIME: Duration = Duration::from_secs(600);

pub(super) async fn stream_updates(State(app): State<Arc<App>>, viewer: Viewer) -> Response {
    // The stream lives longer than the token.
    drop(viewer);
    let Ok(place) = Arc::clone(&app.live_streams).try_acquire_owned() else {
        return (StatusCode::SERVICE_UNAVAILABLE, "too many live-update streams are open").into_response();
    };
    let views = app.monitor.subscribe();
    let until = tokio::time::Instant::now() + MAX_STREAM_LIFETIME;
    let events = stream::unfold((place, views, String::new()), move |(place, mut views, mut shown)| async move {
        loop {
            let mark = fingerprint(&views.borrow_and_update());
            if mark != shown {
                shown = mark;
                let event = Ok::<_, Infallible>(Event::default().event("new").data(&shown));
                return Some((event, (place, views, shown)));
            }
            tokio::time::sleep(MIN_REFRESH_INTERVAL).await;
            let changed = tokio::time::timeout_at(until, views.changed()).await;
            changed.ok()?.ok()?;
        }
    });
    let beat = KeepAlive::new().interval(KEEPALIVE_INTERVAL).event(Event::default().event("beat").data("1"));
    // Disables response buffering in nginx, which would delay events.
    ([("x-accel-buffering", "no")], Sse::new(events.boxed()).keep_alive(beat)).into_response()
}

/// Returns a fingerprint that changes when a page would look different.
fn fingerprint(view: &ClusterView) -> String {
    let revision = view.reading.as_ref().map_or(0, |reading| reading.status.revision);
    let health = view.reading.as_ref().map_or("", |reading| reading.health());
    let alerts = view.alerts.iter().map(|alert| alert.id + u64::from(alert.acknowledged.is_some())).sum::<u64>();
    let silent = view.unresponsive.is_some();
    // Ten seconds: as often as charts get a new point.
    format!("{revision}-{health}-{}-{alerts}-{silent}-{}", view.alerts.len(), formatting::now_ms() / 10_000)
}
