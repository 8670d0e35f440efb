//! The console's style sheet, script and icons. They are embedded in the binary, so the console needs no files and no
//! internet access.

use axum::{
    extract::Path,
    http::{StatusCode, header},
    response::{IntoResponse as _, Response},
};

/// How long browsers cache the static assets, and so how soon they load those of an upgraded console.
const CACHE_MAX_AGE: &str = "max-age=300";

pub(super) async fn asset(Path(name): Path<String>) -> Response {
    let (kind, content) = match name.as_str() {
        "style.css" => ("text/css; charset=utf-8", include_str!("assets/style.css")),
        "live.js" => ("text/javascript; charset=utf-8", include_str!("assets/live.js")),
        "icon.svg" => ("image/svg+xml", include_str!("assets/icon.svg")),
        "icon-degraded.svg" => ("image/svg+xml", include_str!("assets/icon-degraded.svg")),
        "icon-critical.svg" => ("image/svg+xml", include_str!("assets/icon-critical.svg")),
        _ => return StatusCode::NOT_FOUND.into_response(),
    };
    ([(header::CONTENT_TYPE, kind), (header::CACHE_CONTROL, CACHE_MAX_AGE)], content).into_response()
}
