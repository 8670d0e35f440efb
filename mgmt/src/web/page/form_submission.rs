//! The handler for submitted action forms, and the pages that report its errors.

use std::sync::Arc;

use axum::{
    Form,
    extract::{Path, State},
    http::StatusCode,
    response::{IntoResponse as _, Redirect, Response},
};
use maud::{Markup, html};
use pflex_common::mdm::MdmError;
use tonic::Code;

use super::{
    layout::{self, Page},
    snapshots_section,
};
use crate::{
    cluster::{explain, is_logged_out},
    login::Viewer,
    web::{
        App,
        action::{ACTIONS, Action, ActionError, ActionParams, FieldKind, FormLocation, refused_form, risk, run},
        lists::List,
    },
};

/// The form field by which a user confirms a console action after a warning about its risk.
const CONFIRMED: &str = "confirmed";

/// Executes the console action of a submitted HTML form.
pub(crate) async fn perform(
    State(app): State<Arc<App>>,
    viewer: Viewer,
    Path((list, verb)): Path<(String, String)>,
    Form(pairs): Form<Vec<(String, String)>>,
) -> Response {
    let path = format!("{list}/{verb}");
    let Some(action) = ACTIONS.iter().find(|action| action.path == path) else {
        return layout::error_page(StatusCode::NOT_FOUND, "Unknown action", &path);
    };
    let mut given = ActionParams::from(pairs);
    let (is_genuine, is_confirmed) = (viewer.is_csrf_valid(&given.take("csrf")), given.take(CONFIRMED) == "yes");
    let back = match action.location {
        FormLocation::Object(list) if !path.ends_with("/delete") => {
            format!("{}/{}", list.path(), crate::web::percent_encode(given.raw(action.fields[0].name)))
        }
        FormLocation::Object(list) | FormLocation::List(list) => list.path().to_owned(),
        FormLocation::Alert => List::Alerts.path().to_owned(),
    };
    if is_genuine
        && !is_confirmed
        && let Some(risk) = risk(action, &viewer, &given).await
    {
        let body = confirmation(action, &viewer, &given, &risk, &back);
        return layout::page(&app, &viewer, Page { title: action.title, menu_path: "", body });
    }
    let outcome = match is_genuine {
        true => run(action, &app, &viewer, &given, &ActionParams::default()).await,
        false => Err(ActionError::Csrf),
    };
    match outcome {
        Ok(said) => {
            if let Some(session) = &viewer.session {
                session.set_notice(said);
            }
            Redirect::to(&back).into_response()
        }
        Err(ActionError::Cluster(error)) if is_logged_out(&error) => mdm_error_page(&error),
        Err(refusal) => {
            // A forged request gets no form: the user would be one click from submitting another site's values.
            let can_retry = is_genuine && viewer.has_role(action.role) && action.location != FormLocation::Alert;
            let form = if can_retry { Some(retry_form(action, &app, &viewer, &given, &refusal).await) } else { None };
            let body = html! {
                h1 {
                    (action.title)
                    @if let FormLocation::Object(_) = action.location { ": " (given.raw(action.fields[0].name)) }
                }
                @if let Some(form) = form { (form) } @else {
                    p.notice.bad role="alert" { "The action failed: " (refusal.to_string()) }
                }
                p { a href=(back) { "Back" } }
            };
            let mut response = layout::page(&app, &viewer, Page { title: action.title, menu_path: "", body });
            *response.status_mut() = action_error_status(&refusal);
            response
        }
    }
}

/// Renders the form of a refused action again, with the current choices for its drop-down lists.
async fn retry_form(action: &Action, app: &App, viewer: &Viewer, given: &ActionParams, error: &ActionError) -> Markup {
    let snapshots = match action.fields.iter().any(|field| field.kind == FieldKind::Snapshot) {
        true => snapshots_section::fetch(given.raw("volume"), viewer).await.unwrap_or_default(),
        false => Vec::new(),
    };
    let snapshots: Vec<_> = snapshots.iter().map(|snapshot| snapshot.name.as_str()).collect();
    let known = app.monitor.view().poll.clone().unwrap_or_default();
    refused_form(action, viewer.csrf(), &known, given, &snapshots, error)
}

/// Renders the confirmation page of a risky action: the risk, and a button that resubmits the form as confirmed.
fn confirmation(action: &Action, viewer: &Viewer, given: &ActionParams, risk: &str, back: &str) -> Markup {
    html! {
        h1 { (action.title) }
        p.notice.bad role="alert" { "Nothing was changed yet: " (risk) "." }
        form #confirm method="post" action={ "/do/" (action.path) } {
            input type="hidden" name="csrf" value=(viewer.csrf());
            input type="hidden" name=(CONFIRMED) value="yes";
            @for (name, value) in given.pairs() { input type="hidden" name=(name) value=(value); }
            button.grave { (action.title) " anyway" }
        }
        p { a href=(back) { "Cancel" } }
    }
}

/// Returns the HTTP status for a failed console action.
pub(crate) fn action_error_status(refusal: &ActionError) -> StatusCode {
    match refusal {
        ActionError::InvalidValue(_) => StatusCode::BAD_REQUEST,
        ActionError::InsufficientRole | ActionError::Csrf => StatusCode::FORBIDDEN,
        ActionError::Cluster(error) => mdm_error_status(error),
        ActionError::Precondition(_) => StatusCode::CONFLICT,
        ActionError::Failed(_) => StatusCode::BAD_GATEWAY,
    }
}

pub(crate) fn mdm_error_status(error: &MdmError) -> StatusCode {
    match error.code() {
        None | Some(Code::Unavailable) => StatusCode::SERVICE_UNAVAILABLE,
        Some(Code::Unauthenticated) => StatusCode::UNAUTHORIZED,
        Some(Code::PermissionDenied) => StatusCode::FORBIDDEN,
        Some(Code::NotFound) => StatusCode::NOT_FOUND,
        Some(Code::InvalidArgument) => StatusCode::BAD_REQUEST,
        Some(Code::ResourceExhausted) => StatusCode::TOO_MANY_REQUESTS,
        Some(Code::Internal | Code::Unknown | Code::DataLoss) => StatusCode::BAD_GATEWAY,
        Some(_) => StatusCode::CONFLICT,
    }
}

/// Renders the error page for a failed MDM call, or redirects to the login.
pub(crate) fn mdm_error_page(error: &MdmError) -> Response {
    if is_logged_out(error) {
        return Redirect::to("/login").into_response();
    }
    let title = match error.code() {
        Some(Code::NotFound) => "Not found",
        Some(Code::PermissionDenied) => "Permission denied",
        Some(_) | None => "The cluster request failed",
    };
    layout::error_page(mdm_error_status(error), title, &explain(error))
}
