//! The console's style sheet, script and icons. They are embedded in the binary, so the console needs no files and no
//! internet access.

use axum::{
    extract::Path,
    http::{StatusCode, header},
    response::{IntoResponse as _, Response},
};

/// How long browsers cache the static assets, and so how soon they load those of an upgraded console.
const CACHE_MAX_AGE: &str = "max-age=300";

// Each feature has its own source files; they are joined so that a page needs one request for each kind.
const STYLE: &str = concat!(
    include_str!("assets/style.css"),
    include_str!("assets/overview.css"),
    include_str!("assets/charts.css"),
    include_str!("assets/lists.css"),
    include_str!("assets/forms.css"),
);
const SCRIPT: &str = concat!(
    include_str!("assets/live.js"),
    include_str!("assets/charts.js"),
    include_str!("assets/lists.js"),
    include_str!("assets/forms.js")
);

pub(super) async fn asset(Path(name): Path<String>) -> Response {
    let (kind, content) = match name.as_str() {
        "style.css" => ("text/css; charset=utf-8", STYLE),
        "live.js" => ("text/javascript; charset=utf-8", SCRIPT),
        "icon.svg" => ("image/svg+xml", include_str!("assets/icon.svg")),
        "icon-degraded.svg" => ("image/svg+xml", include_str!("assets/icon-degraded.svg")),
        "icon-critical.svg" => ("image/svg+xml", include_str!("assets/icon-critical.svg")),
        _ => return StatusCode::NOT_FOUND.into_response(),
    };
    ([(header::CONTENT_TYPE, kind), (header::CACHE_CONTROL, CACHE_MAX_AGE)], content).into_response()
}
