//! Authenticates console requests: browsers by cookie, API clients by a login token or API key in `Authorization`.

use std::sync::Arc;

use axum::{
    extract::FromRequestParts,
    http::{HeaderMap, StatusCode, header, request::Parts},
    response::{IntoResponse as _, Redirect, Response},
};
use pflex_proto::{auth::io_token::equal_in_constant_time, pb::UserRole};
use tokio::sync::OwnedRwLockReadGuard;

use super::session::{Session, Tokens};
use crate::{
    cluster::{Caller, ClusterView, explain, is_logged_out},
    web::{Action, App, List, TcpPeer, projects, rest_api_handlers::error_response},
};

/// HTTP header that marks a page's automatic refresh, which does not reset the session's idle timeout.
const LIVE_HEADER: &str = "x-pflex-live";

/// The authenticated user of one HTTP request to the web console.
pub(crate) struct Viewer {
    pub(crate) name: String,
    pub(crate) role: UserRole,
    pub(crate) caller: Caller,
    /// Set if the user is confined to a project.
    pub(crate) project: Option<Confinement>,
    /// The user's browser session; `None` for an API client, which needs no CSRF protection.
    pub(crate) session: Option<Arc<Session>>,
    /// Set for a page's automatic refresh, which must not consume the one-time notice with the last action's result.
    pub(crate) is_live: bool,
    _token_guard: Option<OwnedRwLockReadGuard<Tokens>>,
}

/// The project that a user is confined to.
pub(crate) struct Confinement {
    pub(crate) name: String,
    view: Arc<ClusterView>,
}

impl Viewer {
    pub(crate) fn has_role(&self, role: UserRole) -> bool {
        self.role >= role
    }

    pub(crate) fn may_view(&self, list: List) -> bool {
        self.has_role(list.role()) && (self.project.is_none() || projects::shows(list))
    }

    pub(crate) fn may_perform(&self, action: &Action) -> bool {
        self.has_role(action.role) && (self.project.is_none() || projects::offers(action))
    }

    /// Returns the console's latest view of the cluster, or what the user's project sees of it. Pages use no other.
    pub(crate) fn view(&self, app: &App) -> Arc<ClusterView> {
        self.project.as_ref().map_or_else(|| app.monitor.view(), |project| Arc::clone(&project.view))
    }

    /// Confines the user to `project`, unless that is empty.
    async fn confined(self, project: &str, app: &App) -> Result<Self, String> {
        if project.is_empty() {
            return Ok(self);
        }
        let view = app.monitor.view().for_project(&self.caller).await.map_err(|error| explain(&error))?;
        Ok(Self { project: Some(Confinement { name: project.to_owned(), view: Arc::new(view) }), ..self })
    }

    pub(crate) fn csrf(&self) -> &str {
        self.session.as_ref().map_or("", |session| &session.csrf)
    }

    /// Checks the CSRF token. API clients need none.
    pub(crate) fn is_csrf_valid(&self, csrf: &str) -> bool {
        self.session.is_none() || (!csrf.is_empty() && equal_in_constant_time(csrf.as_bytes(), self.csrf().as_bytes()))
    }

    async fn from_session(app: &App, headers: &HeaderMap, is_activity: bool) -> Result<Option<Self>, String> {
        let Some(cookie) = cookie(headers, &app.cookie) else { return Ok(None) };
        let Some(session) = app.sessions.find(&cookie, is_activity).await else { return Ok(None) };
        let is_unresponsive = app.monitor.view().unresponsive.is_some();
        match session.caller(is_unresponsive).await {
            Ok((caller, used, renewed)) => {
                caller.learn_members(&app.mdm).await;
                if !is_unresponsive && !session.is_still_valid().await {
                    drop(used);
                    app.sessions.logout(&session).await;
                    return Ok(None);
                }
                let viewer = Self {
                    name: session.user.clone(),
                    role: session.role,
                    caller,
                    project: None,
                    session: Some(Arc::clone(&session)),
                    is_live: !is_activity,
                    _token_guard: Some(used),
                };
                if renewed {
                    app.sessions.persist(&session).await;
                }
                viewer.confined(&session.project, app).await.map(Some)
            }
            Err(error) if is_logged_out(&error) => {
                app.sessions.logout(&session).await;
                Ok(None)
            }
            Err(error) => Err(explain(&error)),
        }
    }

    async fn from_token(app: &App, token: &str) -> Result<Option<Self>, String> {
        let Ok(token) = token.parse() else { return Ok(None) };
        let api_client = app.sessions.api_client(&token).await;
        api_client.caller().learn_members(&app.mdm).await;
        let is_unresponsive = app.monitor.view().unresponsive.is_some();
        let who = api_client.identify(is_unresponsive).await.map_err(|error| explain(&error))?;
        let Some(who) = who else { return Ok(None) };
        let role = who.role();
        let caller = api_client.caller();
        let viewer =
            Self { name: who.name, role, caller, project: None, session: None, is_live: false, _token_guard: None };
        viewer.confined(&who.project, app).await.map(Some)
    }
}

impl FromRequestParts<Arc<App>> for Viewer {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<Self, Response> {
        let is_live = parts.headers.contains_key(LIVE_HEADER) || parts.uri.path() == "/live";
        let authorization = parts.headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        let found = match authorization.and_then(|value| value.strip_prefix("Bearer ")) {
            Some(token) => Self::from_token(app, token.trim()).await,
            None => Self::from_session(app, &parts.headers, !is_live).await,
        };
        let is_api_request = parts.uri.path().starts_with("/api/");
        match found {
            Ok(Some(viewer)) => {
                TcpPeer::mark_authenticated(&parts.extensions);
                viewer
                    .project
                    .as_ref()
                    .and_then(|project| projects::refusal(parts, &project.name))
                    .map_or(Ok(viewer), Err)
            }
            Ok(None) if is_api_request => Err(error_response(
                StatusCode::UNAUTHORIZED,
                "log in, or send an API key or login token as `Authorization: Bearer`",
            )),
            Ok(None) if is_live => Err(StatusCode::UNAUTHORIZED.into_response()),
            Ok(None) => {
                let next = parts.uri.path_and_query().map_or("/", |path| path.as_str());
                Err(Redirect::to(&format!("/login?next={}", crate::web::percent_encode(next))).into_response())
            }
            Err(why) if is_api_request => Err(error_response(StatusCode::SERVICE_UNAVAILABLE, &why)),
            Err(why) => Err(crate::web::page::layout::error_page(
                StatusCode::SERVICE_UNAVAILABLE,
                "The cluster is not responding",
                &why,
            )),
        }
    }
}

/// Whether `Sec-Fetch-Site` shows a same-origin or user-initiated request. API clients omit the header and pass.
pub(crate) fn is_same_origin(headers: &HeaderMap) -> bool {
    let site = headers.get("sec-fetch-site").and_then(|value| value.to_str().ok());
    site.is_none_or(|site| site == "same-origin" || site == "none")
}

/// Returns the value of the cookie `wanted`. Decodes lossily, because the same header has the cookies of every
/// application on the host, which may contain any bytes.
fn cookie(headers: &HeaderMap, wanted: &str) -> Option<String> {
    let all: Vec<_> = headers.get_all(header::COOKIE).iter().map(|it| String::from_utf8_lossy(it.as_bytes())).collect();
    let mut pairs = all.iter().flat_map(|value| value.split(';')).filter_map(|pair| pair.trim().split_once('='));
    pairs.find(|(name, _)| *name == wanted).map(|(_, value)| value.to_owned())
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    #[test]
    fn cookies_of_other_applications_do_not_hide_the_session() {
        for line in ["city=Zürich; pflex_5000=abc".as_bytes(), b"flag; pflex_5000=abc; city=Z\xfcrich"] {
            let headers = HeaderMap::from_iter([(header::COOKIE, HeaderValue::from_bytes(line).unwrap())]);
            assert_eq!(cookie(&headers, "pflex_5000").as_deref(), Some("abc"));
        }
    }
}
