//! Server-sent events that tell open console pages to refresh. Each refresh is a new request, which is authorized
//! again.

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

/// Maximum concurrent live-update streams: 200 users with several open pages each.
pub(crate) const MAX_STREAMS: usize = 1_000;
/// Minimum interval between live refreshes of an open console page.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Keep-alive interval of a live-update stream. A page that receives nothing warns that the console is not responding.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum lifetime of a live-update stream; reconnecting checks that the user's session is still valid.
const MAX_STREAM_LIFETIME: Duration = Duration::from_secs(600);

pub(super) async fn stream_updates(State(app): State<Arc<App>>, viewer: Viewer) -> Response {
    // Release the lock on the user's access token: the stream outlives the token and would block its renewal.
    drop(viewer);
    let Ok(permit) = Arc::clone(&app.live_streams).try_acquire_owned() else {
        return (StatusCode::SERVICE_UNAVAILABLE, "too many live-update streams are open; close some console tabs")
            .into_response();
    };
    let views = app.monitor.subscribe();
    let until = tokio::time::Instant::now() + MAX_STREAM_LIFETIME;
    let events = stream::unfold((permit, views, String::new()), move |(permit, mut views, mut shown)| async move {
        loop {
            let mark = fingerprint(&views.borrow_and_update());
            if mark != shown {
                shown = mark;
                let event = Ok::<_, Infallible>(Event::default().event("new").data(&shown));
                return Some((event, (permit, views, shown)));
            }
            tokio::time::sleep(MIN_REFRESH_INTERVAL).await;
            let changed = tokio::time::timeout_at(until, views.changed()).await;
            changed.ok()?.ok()?;
        }
    });
    let keep_alive = KeepAlive::new().interval(KEEPALIVE_INTERVAL).event(Event::default().event("beat").data("1"));
    // Disables response buffering in nginx, which would delay events.
    ([("x-accel-buffering", "no")], Sse::new(events.boxed()).keep_alive(keep_alive)).into_response()
}

/// Returns a fingerprint of the cluster view that changes when a console page would look different.
fn fingerprint(view: &ClusterView) -> String {
    let revision = view.poll.as_ref().map_or(0, |poll| poll.status.revision);
    let health = view.poll.as_ref().map_or("", |poll| poll.health());
    let alerts = view.alerts.iter().map(|alert| alert.id + u64::from(alert.acknowledged.is_some())).sum::<u64>();
    let is_unresponsive = view.unresponsive.is_some();
    // The fingerprint also changes every ten seconds, which is how often charts get a new point.
    format!("{revision}-{health}-{}-{alerts}-{is_unresponsive}-{}", view.alerts.len(), formatting::now_ms() / 10_000)
}
