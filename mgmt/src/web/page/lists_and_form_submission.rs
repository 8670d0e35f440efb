//! The console's object list pages, and the handler for submitted action forms.

use std::sync::Arc;

use axum::{
    Form,
    extract::{Path, Query, State},
    http::StatusCode,
    response::{IntoResponse as _, Redirect, Response},
};
use maud::{Markup, html};
use pflex_common::mdm::MdmError;
use pflex_proto::pb::{AuditTokensRequest, UserRole, tokens_client::TokensClient};
use tonic::Code;

use super::{
    layout::{self, Page},
    overview::alert_cards,
    snapshots_section,
};
use crate::{
    cluster::{explain, is_logged_out, mdm_read},
    login::Viewer,
    web::{
        App,
        action::{
            ACTIONS, Action, ActionError, ActionParams, FieldKind, FormLocation, FormValues, form_values, forms,
            refused_form, risk, run,
        },
        lists::{List, table},
    },
};

/// The form field by which a user confirms a console action after a warning about its risk.
const CONFIRMED: &str = "confirmed";

/// Serves the console page that lists objects of one kind.
pub(crate) async fn list(
    list: List,
    State(app): State<Arc<App>>,
    viewer: Viewer,
    Query(query): Query<table::Query>,
) -> Response {
    let table = match list.table(&app, &viewer, "").await {
        Ok(table) => table.filter_and_sort(&query),
        Err(error) => return mdm_error_page(&error),
    };
    let view = app.monitor.view();
    let known = view.poll.clone().unwrap_or_default();
    // A webhook URL may contain a secret, so only administrators see it.
    let told = if list == List::Alerts && viewer.has_role(UserRole::Admin) {
        Some(app.notifier.destinations().await)
    } else {
        None
    };
    let typed = if told.is_some() { form_values(&app.notifier).await } else { FormValues::new() };
    let body = html! {
        h1 { (list.title()) }
        @if !list.related().is_empty() {
            p { @for other in list.related() { a href=(other.path()) { (other.title()) } " " } }
        }
        @if let Some(told) = &told { p.hint {
            @if told.is_empty() { "No notification channel is configured; alerts appear only here." } @else { "Alerts go to " (told.join(" and ")) "." }
        } }
        @if let Some(warning) = &table.warning { p.notice.bad { "Warning: " (warning) } }
        @if list == List::Tokens && !viewer.is_live { (audit(&viewer).await) }
        @if list == List::Members && viewer.has_role(UserRole::Admin) { (crate::web::backup_download::download_link()) }
        (forms(FormLocation::List(list), "", &viewer, &known, &typed, &[]))
        @if list == List::Alerts {
            section #open-alerts data-live aria-label="Open alerts" { (alert_cards(&view.alerts, &viewer)) }
            h2 { "History" }
        }
        form.filter method="get" role="search" {
            input type="hidden" name="sort" value=(query.sort);
            input type="hidden" name="down" value=(query.down);
            label { "Filter" input type="search" name="q" value=(query.q) autocomplete="off"; }
            button.plain { "Apply" }
        }
        section #rows data-live { (table.markup(&query, &format!("/api/v1{}", list.path()))) }
    };
    layout::page(&app, &viewer, Page { title: list.title(), menu_path: list.path(), body })
}

/// Renders the integrity check of the IO token audit log. It verifies the whole log, so automatic page refreshes skip
/// it.
async fn audit(viewer: &Viewer) -> Markup {
    let reply = match mdm_read!(viewer.caller, TokensClient.audit(AuditTokensRequest::default())) {
        Ok(reply) => reply,
        Err(error) => return html! { p.notice.bad { (explain(&error)) } },
    };
    html! {
        @if reply.broken_at == 0 {
            p.notice { "The token audit log is intact: the hash chain of its " (reply.records) " records is valid." }
        } @else {
            p.notice.bad { "The token audit log was altered: its hash chain breaks at record " (reply.broken_at) "." }
        }
        p.hint { "Latest hash; store it elsewhere to detect later changes to the log: " code { (reply.head) } }
    }
}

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
