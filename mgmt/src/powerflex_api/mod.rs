//! The REST API of a Dell PowerFlex gateway, so that automation written for one works with this cluster
//! (`docs/guides/powerflex.md`).
//!
//! Reading order: without I/O [`error`], [`object_id`], [`base64_names`], [`params`], [`route`] and
//! [`signed_login_token`]; then [`login_cache`], [`context`] (one request of one user), [`version`],
//! [`read`] and [`change`].
//!
//! Invariants:
//! - Objects are read from the MDM leader and changed by id, with the token of the user. The gateway keeps no copy of
//!   them.
//! - A setting is applied, already has that value, or is refused; none is silently dropped. Unknown fields of a change
//!   are named in a `Warning` header.
//! - Every error is JSON.

mod base64_names;
mod change;
mod context;
mod error;
mod login_cache;
mod object_id;
mod params;
mod read;
mod route;
mod secure_copy;
mod signed_login_token;
mod version;

use std::sync::Arc;

use axum::{
    Json,
    extract::Request,
    http::StatusCode,
    response::{IntoResponse as _, Response},
};
use pflex_proto::ids::ClusterId;
use serde_json::json;
use tokio::sync::{OnceCell, Semaphore};

use self::{
    error::{Error, Result},
    params::Params,
    route::Route,
};
use crate::web::{App, RemoteClient, TcpPeer, unknown_field_warnings};
pub(crate) use route::is_gateway_path;

/// Maximum request body size: enough for a group of 1,024 snapshots, or the ids of 10,000 volumes.
const MAX_BODY_BYTES: usize = 256 << 10;
/// Maximum gateway requests in flight. A request keeps running after its client disconnects, so the connection limit
/// does not bound them.
const MAX_REQUESTS: usize = 1_024;

/// The in-memory state of the console's PowerFlex-compatible REST API.
pub(crate) struct Gateway {
    /// The PowerFlex version to report, if the configuration names one.
    version: Option<String>,
    /// Cached after the first read.
    cluster_id: OnceCell<ClusterId>,
    logins: login_cache::Logins,
    requests: Semaphore,
}

impl Gateway {
    pub(crate) fn new(version: Option<String>) -> Self {
        Self {
            version,
            cluster_id: OnceCell::new(),
            logins: login_cache::Logins::new(),
            requests: Semaphore::new(MAX_REQUESTS),
        }
    }
}

/// Serves a PowerFlex API request: one whose path satisfies [`is_gateway_path`].
pub(crate) async fn serve(app: Arc<App>, client: RemoteClient, request: Request) -> Response {
    // Runs in its own task, so that a client disconnect cannot abort a multi-step change halfway.
    let answered = tokio::spawn(handle_request(app, client, request)).await;
    answered.unwrap_or_else(|_| Err(Error::refused("The request failed; see the console's log"))).into_response()
}

async fn handle_request(app: Arc<App>, client: RemoteClient, request: Request) -> Result<Response> {
    let (head, body) = request.into_parts();
    let body = axum::body::to_bytes(body, MAX_BODY_BYTES).await;
    let body = body.map_err(|_| {
        Error::malformed(format!(
            "The body is truncated or larger than {}",
            crate::formatting::size(MAX_BODY_BYTES as u64)
        ))
    })?;
    let Gateway { logins, requests, .. } = &app.gateway;
    let _place = requests.try_acquire().map_err(|_| Error::unavailable("Too many requests at once; try again"))?;
    let route = Route::parse(&head.method, head.uri.path())?;
    // goscaleio, Dell's Go client, sends a body with some GETs; it is ignored.
    let params = if head.method.is_safe() { Params::default() } else { Params::parse(&body)? };
    let (user, secret) = login_cache::credentials(&head.headers).unwrap_or_default();
    let admit = async || {
        let call = logins.authenticate(&app, &secret).await?;
        TcpPeer::mark_authenticated(&head.extensions);
        Result::Ok(call)
    };
    let value = match route {
        Route::Login => json!(logins.login(&app, user, secret.clone(), client.address).await?),
        Route::RestLogin => {
            let token =
                logins.login(&app, params.require("username")?, params.require("password")?, client.address).await?;
            let expires_in = signed_login_token::LIFETIME_MS / 1_000;
            json!({ "access_token": token, "refresh_token": token, "token_type": "Bearer", "expires_in": expires_in })
        }
        Route::Logout => logins.logout(&app, &secret).await.map(|()| json!({}))?,
        Route::RestLogout => {
            logins.logout(&app, &params.get("refresh_token")?.unwrap_or_else(|| secret.clone())).await?;
            return Ok(StatusCode::NO_CONTENT.into_response());
        }
        Route::Version => json!(admit().await?.version().await?),
        Route::Read(query) => admit().await?.read(query, &params).await?,
        Route::Change(change) => {
            let call = admit().await?;
            params.refuse_unsafe_fields()?;
            let mut response = Json(call.change(change, &params).await?).into_response();
            let warnings: Vec<String> =
                call.warning.get().cloned().flatten().into_iter().chain(params.ignored_fields_warning()).collect();
            if !warnings.is_empty() {
                unknown_field_warnings::warn(&mut response, &warnings.join("; "));
            }
            return Ok(response);
        }
    };
    Ok(Json(value).into_response())
}
