//! The page with one action's form, the handler for submitted forms, and the pages that report its errors.

use std::sync::Arc;

use axum::{
    Form,
    extract::{Path, Query, State},
    http::StatusCode,
    response::{IntoResponse as _, Redirect, Response},
};
use maud::{Markup, html};
use pflex_common::mdm::MdmError;
use tonic::Code;

use super::{
    layout::{self, Page},
    object_detail::facts,
};
use crate::{
    cluster::{explain, is_logged_out},
    login::Viewer,
    web::{
        App,
        action::{Action, ActionError, ActionParams, FormLocation, find, risk, run, single_form},
        lists::{List, table::Cell},
        percent_encode,
    },
};

/// The form field by which a user confirms a console action after a warning about its risk.
const CONFIRMED: &str = "confirmed";

/// Serves the page with one action's form. The query may name its objects; other values are ignored, so that a link
/// cannot fill in a confirmation or a setting.
pub(crate) async fn form_page(
    State(app): State<Arc<App>>,
    viewer: Viewer,
    Path((list, verb)): Path<(String, String)>,
    Query(mut pairs): Query<Vec<(String, String)>>,
) -> Response {
    let path = format!("{list}/{verb}");
    let Some(action) = find(&path).filter(|action| action.location != FormLocation::Alert) else {
        return layout::error_page(StatusCode::NOT_FOUND, "Unknown action", &path);
    };
    if !viewer.may_perform(action) {
        let why = ActionError::InsufficientRole.to_string();
        return layout::error_page(StatusCode::FORBIDDEN, "Permission denied", &why);
    }
    pairs.retain(|(name, _)| action.fields.iter().any(|field| field.name == name && field.names_object()));
    let given = ActionParams::from(pairs);
    let row = match object_row(action, &app, &viewer, &given).await {
        Ok(Some(row)) => row,
        // A submitted form's address lacks its object, but its page still refreshes the header.
        Ok(None) if viewer.is_live => return action_page(action, &app, &viewer, &given, html! {}),
        Ok(None) => return layout::error_page(StatusCode::NOT_FOUND, "Not found", "The object does not exist."),
        Err(error) => return mdm_error_page(&error),
    };
    let form = single_form(action, &row, &app, &viewer, &given, None).await;
    action_page(action, &app, &viewer, &given, html! { (context(action, &row)) (form) })
}

/// Executes the console action of a submitted HTML form.
pub(crate) async fn perform(
    State(app): State<Arc<App>>,
    viewer: Viewer,
    Path((list, verb)): Path<(String, String)>,
    Form(pairs): Form<Vec<(String, String)>>,
) -> Response {
    let path = format!("{list}/{verb}");
    let Some(action) = find(&path) else {
        return layout::error_page(StatusCode::NOT_FOUND, "Unknown action", &path);
    };
    let mut given = ActionParams::from(pairs);
    let is_genuine = viewer.is_csrf_valid(&given.take("csrf"));
    let is_confirmed = given.take(CONFIRMED) == "yes";
    if is_genuine
        && !is_confirmed
        && let Some(risk) = risk(action, &app, &viewer, &given).await
    {
        return action_page(action, &app, &viewer, &given, confirmation(action, &viewer, &given, &risk));
    }
    let outcome = match is_genuine {
        true => run(action, &app, &viewer, &given, &ActionParams::default()).await,
        false => Err(ActionError::Csrf),
    };
    match outcome {
        Ok(mut done) => {
            let next_page = done.next_page.take().unwrap_or_else(|| match verb.as_str() {
                "delete" | "remove" => action.location.list().path().to_owned(),
                _ => origin(action, &given),
            });
            if let Some(session) = &viewer.session {
                session.set_notice(done.into());
            }
            Redirect::to(&next_page).into_response()
        }
        Err(ActionError::Cluster(error)) if is_logged_out(&error) => mdm_error_page(&error),
        Err(refusal) => {
            // A forged request gets no form: the user would be one click from submitting another site's values.
            let can_retry = is_genuine && viewer.may_perform(action) && action.location != FormLocation::Alert;
            let content = if can_retry {
                let row = object_row(action, &app, &viewer, &given).await.ok().flatten().unwrap_or_default();
                html! { (context(action, &row)) (single_form(action, &row, &app, &viewer, &given, Some(&refusal)).await) }
            } else {
                html! { p.notice.bad role="alert" { "The action failed: " (refusal.for_form()) } }
            };
            let mut response = action_page(action, &app, &viewer, &given, content);
            *response.status_mut() = action_error_status(&refusal);
            response
        }
    }
}

/// Returns the name of the object that an action on an object's page is about.
fn object_name<'a>(action: &Action, given: &'a ActionParams) -> Option<&'a str> {
    let field = action.fields.first().filter(|_| matches!(action.location, FormLocation::Object(_)))?;
    Some(given.raw(field.name).trim())
}

/// Fetches the list row of the action's object: empty if the action has no object, `None` if that does not exist.
async fn object_row(
    action: &Action,
    app: &App,
    viewer: &Viewer,
    given: &ActionParams,
) -> Result<Option<Vec<Cell>>, MdmError> {
    match object_name(action, given) {
        None => Ok(Some(Vec::new())),
        Some("") => Ok(None),
        Some(name) => {
            let list = action.location.list();
            // Only lists with detail pages select by name themselves.
            let mut rows = list.table(app, viewer, name).await?.rows.into_iter();
            Ok(rows.find(|row| list.noun().is_some() || row.first().is_some_and(|cell| cell.text() == name)))
        }
    }
}

/// Renders the properties of an object that has no page of its own, such as a setting's range and meaning.
fn context(action: &Action, row: &[Cell]) -> Markup {
    let list = action.location.list();
    html! { @if list.noun().is_none() && !row.is_empty() { div #facts { dl { (facts(list, row)) } } } }
}

/// Returns the address of the page that has the action's form.
fn origin(action: &Action, given: &ActionParams) -> String {
    let list = action.location.list();
    match object_name(action, given).filter(|name| list.noun().is_some() && !name.is_empty()) {
        Some(name) => format!("{}/{}", list.path(), percent_encode(name)),
        None => list.path().to_owned(),
    }
}

/// Renders a page about one action, with its title and the way back.
fn action_page(action: &Action, app: &App, viewer: &Viewer, given: &ActionParams, content: Markup) -> Response {
    let list = action.location.list();
    let body = html! {
        p.crumbs { a href=(list.path()) { (list.title()) } }
        h1 { (action.title) @if let Some(name) = object_name(action, given) { ": " (name) } }
        (content)
        p { a href=(origin(action, given)) { "Cancel" } }
    };
    layout::page(app, viewer, Page { title: action.title, menu_path: list.path(), body })
}

/// Renders the confirmation of a risky action: the risk, and a button that resubmits the form as confirmed.
fn confirmation(action: &Action, viewer: &Viewer, given: &ActionParams, risk: &str) -> Markup {
    html! {
        p.notice.bad role="alert" { "Nothing was changed yet: " (risk) "." }
        form #confirm method="post" action={ "/do/" (action.path) } {
            input type="hidden" name="csrf" value=(viewer.csrf());
            input type="hidden" name=(CONFIRMED) value="yes";
            @for (name, value) in given.pairs() { input type="hidden" name=(name) value=(value); }
            button.grave { (action.title) " anyway" }
        }
    }
}

/// Returns the HTTP status for a failed console action.
pub(crate) fn action_error_status(refusal: &ActionError) -> StatusCode {
    match refusal {
        ActionError::InvalidValue(_) | ActionError::InvalidField { .. } => StatusCode::BAD_REQUEST,
        ActionError::At { error, .. } => action_error_status(error),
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

/// Renders a list or object page that could not be read. During an outage it keeps the menu and the cluster's health,
/// and reloads when the cluster is back.
pub(crate) fn unreadable_page(list: List, app: &App, viewer: &Viewer, error: &MdmError) -> Response {
    let status = mdm_error_status(error);
    if status != StatusCode::SERVICE_UNAVAILABLE {
        return mdm_error_page(error);
    }
    let body = html! { h1 { (list.title()) } p.notice.bad { "This page cannot be shown now: " (explain(error)) } };
    (status, layout::page(app, viewer, Page { title: list.title(), menu_path: list.path(), body })).into_response()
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
