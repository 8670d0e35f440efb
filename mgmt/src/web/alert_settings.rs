//! The notification channels without their secrets, which `pflex export` and `pflex diff` read.

use std::sync::Arc;

use axum::{
    Json,
    extract::State,
    http::StatusCode,
    response::{IntoResponse as _, Response},
};
use pflex_proto::pb::UserRole;
use serde_json::{Value, json};

use super::{App, rest_api_handlers::error_response};
use crate::{login::Viewer, notify::Format};

pub(super) const PATH: &str = "/api/v1/alerts/settings";

/// The keys are the fields of the actions that set the channels. A webhook's URL is a secret.
pub(super) async fn show(State(app): State<Arc<App>>, viewer: Viewer) -> Response {
    if viewer.role < UserRole::Admin {
        return error_response(StatusCode::FORBIDDEN, "the alert channels need the admin role");
    }
    let format = app.notifier.webhook_format().await.map(Format::as_str).unwrap_or_default();
    let webhook = (!app.notifier.webhook().await.is_empty()).then(|| json!({"format": format}));
    let email = app.notifier.mail().await.map(|mail| Value::from_iter(mail.form_values()));
    Json(json!({"webhook": webhook, "email": email})).into_response()
}

pub(super) fn schema() -> Value {
    let channel = |keys: &[&str]| {
        let properties = Value::from_iter(keys.iter().map(|key| (*key, json!({"type": "string"}))));
        json!({"type": ["object", "null"], "properties": properties})
    };
    let webhook = channel(&["format"]);
    let email = channel(&["server", "encryption", "from", "to", "user", "ehlo_name"]);
    json!({"type": "object", "properties": {"webhook": webhook, "email": email}, "required": ["webhook", "email"]})
}
