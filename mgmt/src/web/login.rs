//! The console's login page, and its login and logout handlers.

use std::sync::Arc;

use axum::{
    Form,
    extract::{Query, State},
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{Html, IntoResponse as _, Redirect, Response},
};
use maud::{Markup, html};
use serde::Deserialize;

use super::{App, headers_and_conn_limits::RemoteClient, page::layout::shell};
use crate::login::{Credentials, LoginError, Viewer, is_same_origin};

/// The parameters of a web console login, from a one-time link or the login form.
#[derive(Deserialize, Default)]
#[serde(default)]
pub(super) struct LoginParams {
    code: String,
    user: String,
    password: String,
    next: String,
}

/// Shows the login form. A link with a one-time login code logs in at once, unless the request is cross-site (login
/// CSRF).
pub(super) async fn login_page(
    State(app): State<Arc<App>>,
    browser: RemoteClient,
    headers: HeaderMap,
    Query(params): Query<LoginParams>,
) -> Response {
    if !params.code.is_empty() && is_same_origin(&headers) {
        return start_session(&app, browser, params).await;
    }
    Html(form(&params, None).into_string()).into_response()
}

pub(super) async fn login(
    State(app): State<Arc<App>>,
    browser: RemoteClient,
    headers: HeaderMap,
    Form(params): Form<LoginParams>,
) -> Response {
    if !is_same_origin(&headers) {
        return super::page::layout::error_page(
            StatusCode::FORBIDDEN,
            "Cross-site request refused",
            "This login came from another site. Open the console directly.",
        );
    }
    start_session(&app, browser, params).await
}

async fn start_session(app: &App, browser: RemoteClient, params: LoginParams) -> Response {
    let with = if params.code.is_empty() {
        Credentials::Password { user: params.user.trim().to_owned(), password: params.password.clone() }
    } else {
        Credentials::Code(params.code.clone())
    };
    match app.sessions.login(&app.mdm, with, browser.address).await {
        Ok(cookie) => {
            // Prevents open redirects: `//host` and `/\host` are not local paths, and browsers strip tabs and newlines.
            let is_path = params.next.starts_with('/')
                && !params.next[1..].starts_with(['/', '\\'])
                && !params.next.contains(char::is_control);
            let next = if is_path { params.next.as_str() } else { "/" };
            with_cookie(Redirect::to(next).into_response(), browser, &format!("{}={cookie}", app.cookie))
        }
        Err(error) => {
            let status = match error {
                LoginError::Refused(_) | LoginError::LinkRefused => StatusCode::UNAUTHORIZED,
                LoginError::Busy | LoginError::Unreachable(_) | LoginError::Store(_) => StatusCode::SERVICE_UNAVAILABLE,
            };
            (status, Html(form(&LoginParams { code: String::new(), ..params }, Some(&error.to_string())).into_string()))
                .into_response()
        }
    }
}

pub(super) async fn logout(
    State(app): State<Arc<App>>,
    browser: RemoteClient,
    viewer: Viewer,
    Form(proof): Form<CsrfForm>,
) -> Response {
    if !viewer.is_csrf_valid(&proof.csrf) {
        return super::page::layout::error_page(
            StatusCode::FORBIDDEN,
            "Cross-site request refused",
            "This logout came from another site.",
        );
    }
    let session = viewer.session.clone();
    drop(viewer);
    if let Some(session) = session {
        app.sessions.logout(&session).await;
    }
    with_cookie(Redirect::to("/login").into_response(), browser, &format!("{}=; Max-Age=0", app.cookie))
}

#[derive(Deserialize)]
pub(super) struct CsrfForm {
    #[serde(default)]
    csrf: String,
}

/// Sets the console's session cookie with `HttpOnly`, `SameSite=Strict` and, under TLS, `Secure`.
fn with_cookie(mut response: Response, browser: RemoteClient, cookie: &str) -> Response {
    let secure = if browser.is_secure { "; Secure" } else { "" };
    if let Ok(value) = HeaderValue::from_str(&format!("{cookie}; Path=/; HttpOnly; SameSite=Strict{secure}")) {
        response.headers_mut().insert(header::SET_COOKIE, value);
    }
    response
}

fn form(asked: &LoginParams, why: Option<&str>) -> Markup {
    let body = html! {
        main.alone {
            h1 { "pflex" }
            @if let Some(why) = why { p.notice.bad role="alert" { (why) } }
            form method="post" action="/login" {
                input type="hidden" name="next" value=(asked.next);
                @if asked.code.is_empty() {
                    label { "Name" input name="user" value=(asked.user) autocomplete="username" autocapitalize="none" required autofocus; }
                    label { "Password" input name="password" type="password" autocomplete="current-password" required; }
                } @else {
                    p { "This link logs you in once." }
                    input type="hidden" name="code" value=(asked.code);
                }
                button { "Log in" }
            }
            p.hint { "On the cluster's own host " code { "pflex up" } " prints a link that logs you in without a password." }
        }
    };
    shell("Log in", &body)
}
