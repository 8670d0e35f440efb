//! The HTTP API: the pages' lists as JSON or CSV, and their actions. API clients authenticate with a cluster token,
//! pages with the session cookie.

use std::sync::Arc;

use axum::{
    Json,
    extract::{
        Path, Query, State,
        rejection::{JsonRejection, PathRejection, QueryRejection},
    },
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use pflex_admin::mdm_read;
use pflex_common::mdm::MdmError;
use pflex_proto::pb::{AuditTokensRequest, UserRole, WhyRequest};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    App,
    action::{self, ActionError, ActionParams, Creates},
    api_collections::{self, Collection},
    lists::{List, table},
    openapi::responses,
    page::{
        form_submission::{action_error_status, mdm_error_status},
        why::Object,
    },
    unknown_field_warnings,
};
use crate::{
    cluster::explain,
    formatting,
    login::Viewer,
    metric_downsampling::{Metric, tier_for},
};

const CSRF_HEADER: &str = "x-csrf-token";

/// Builds the JSON error response of the console's REST API.
pub(crate) fn error_response(status: StatusCode, why: &str) -> Response {
    (status, Json(responses::Error::new(why).0)).into_response()
}

/// Serves a list of objects as JSON or CSV, filtered and sorted like its console page.
pub(super) async fn list(
    list: List,
    State(app): State<Arc<App>>,
    viewer: Viewer,
    query: Result<Query<table::Query>, QueryRejection>,
) -> Response {
    match query {
        Ok(Query(query)) => {
            table_response(Collection::List(list), list.searched_table(&app, &viewer, &query).await, &query)
        }
        Err(error) => error_response(error.status(), &error.body_text()),
    }
}

#[derive(Deserialize, Default)]
#[serde(default)]
pub(super) struct SnapshotSource {
    volume: String,
}

/// Serves the list of snapshots, of all volumes or of one.
pub(super) async fn snapshots(
    viewer: Viewer,
    source: Result<Query<SnapshotSource>, QueryRejection>,
    query: Result<Query<table::Query>, QueryRejection>,
) -> Response {
    match (source, query) {
        (Ok(source), Ok(query)) => {
            table_response(Collection::Snapshots, api_collections::snapshots(&viewer, &source.volume).await, &query)
        }
        (Err(error), _) | (_, Err(error)) => error_response(error.status(), &error.body_text()),
    }
}

/// Serves one object of a collection, with the keys of its row in the list.
pub(super) async fn object(
    State(app): State<Arc<App>>,
    viewer: Viewer,
    path: Result<Path<(String, String)>, PathRejection>,
) -> Response {
    let (segment, name) = match path {
        Ok(Path(path)) => path,
        Err(error) => return error_response(error.status(), &error.body_text()),
    };
    let Some(collection) = Collection::find(&segment).filter(|collection| collection.has_names()) else {
        if action::find(&format!("{segment}/{name}")).is_some() {
            let refusal = error_response(StatusCode::METHOD_NOT_ALLOWED, "an action needs a POST");
            return ([(header::ALLOW, "POST")], refusal).into_response();
        }
        return error_response(StatusCode::NOT_FOUND, "no such API path; see /api/v1/openapi.json");
    };
    match collection.object(&app, &viewer, &name).await {
        Ok(Some(object)) => Json(object).into_response(),
        Ok(None) => {
            error_response(StatusCode::NOT_FOUND, &format!("{} “{name}” does not exist", collection.singular()))
        }
        Err(error) => error_response(mdm_error_status(&error), &explain(&error)),
    }
}

fn table_response(collection: Collection, table: Result<table::Table, MdmError>, query: &table::Query) -> Response {
    // Text is searched for in the columns of release 0.3.0 only, so that a program's filter selects the same rows.
    let searched = match collection {
        Collection::List(List::Volumes) => 5,
        Collection::List(List::Pools | List::Clients) => 6,
        Collection::List(List::Devices) => 7,
        Collection::List(List::Servers) => 8,
        _ => usize::MAX,
    };
    let table = match table {
        Ok(table) => table.filter_and_sort_by_first(searched, query),
        Err(error) => return error_response(mdm_error_status(&error), &explain(&error)),
    };
    let mut response = match query.format.as_str() {
        "" | "json" => Json(table.json()).into_response(),
        "csv" => {
            let name = format!("attachment; filename=\"pflex-{}.csv\"", collection.segment());
            let kind = "text/csv; charset=utf-8".to_owned();
            ([(header::CONTENT_TYPE, kind), (header::CONTENT_DISPOSITION, name)], table.csv()).into_response()
        }
        _ => error_response(StatusCode::BAD_REQUEST, "`format` must be `json` or `csv`"),
    };
    if let Some(warning) = &table.warning {
        unknown_field_warnings::warn(&mut response, warning);
    }
    response
}

/// Returns the cluster's health as JSON, as shown on the overview page.
pub(super) async fn status(State(app): State<Arc<App>>, viewer: Viewer) -> Response {
    let view = viewer.view(&app);
    let Some(poll) = &view.poll else {
        return error_response(StatusCode::SERVICE_UNAVAILABLE, "the cluster has not answered yet");
    };
    Json(responses::Status::new(&view, poll).0).into_response()
}

/// Returns the busiest volumes as JSON, as shown on the overview page.
pub(super) async fn busiest(State(app): State<Arc<App>>, _: Viewer) -> Response {
    Json(app.monitor.view().stats.io.busiest.iter().map(responses::VolumeIo::new).collect::<Value>()).into_response()
}

/// Returns the notification channels. Even without their secrets, only administrators see them.
pub(super) async fn channels(State(app): State<Arc<App>>, viewer: Viewer) -> Response {
    if !viewer.has_role(UserRole::Admin) {
        return error_response(StatusCode::FORBIDDEN, "only administrators see the notification channels");
    }
    Json(app.notifier.channels().await.iter().map(responses::NotificationChannel::new).collect::<Value>())
        .into_response()
}

/// Verifies the hash chain of the whole IO token audit log and returns the result.
pub(super) async fn audit(_: State<Arc<App>>, viewer: Viewer) -> Response {
    match mdm_read!(viewer.caller, Tokens.audit(AuditTokensRequest::default())) {
        Ok(audit) => Json(responses::TokenAudit::new(&audit).0).into_response(),
        Err(error) => error_response(mdm_error_status(&error), &explain(&error)),
    }
}

#[derive(Deserialize, Default)]
#[serde(default)]
pub(super) struct Samples {
    metric: String,
    range_s: Option<u64>,
}

pub(super) async fn samples(
    State(app): State<Arc<App>>,
    _: Viewer,
    params: Result<Query<Samples>, QueryRejection>,
) -> Response {
    let params = match params {
        Ok(Query(params)) => params,
        Err(error) => return error_response(error.status(), &error.body_text()),
    };
    let Some(metric) = Metric::from_word(&params.metric) else {
        let names = Metric::ALL.map(Metric::as_str).join(", ");
        return error_response(StatusCode::BAD_REQUEST, &format!("`metric` must be one of {names}"));
    };
    let range_s = params.range_s.unwrap_or(3_600);
    let tier = tier_for(range_s);
    let now_s = formatting::now_ms() / 1_000;
    match app.store.points(tier, metric, now_s.saturating_sub(range_s)).await {
        Ok(points) => Json(responses::Samples::new(tier.span_s, &points).0).into_response(),
        Err(error) => error_response(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
    }
}

pub(super) async fn why(_: State<Arc<App>>, viewer: Viewer, params: Result<Query<Object>, QueryRejection>) -> Response {
    let params = match params {
        Ok(Query(params)) => params,
        Err(error) => return error_response(error.status(), &error.body_text()),
    };
    let request = WhyRequest { stale: false, object: params.object };
    match mdm_read!(viewer.caller, Insight.why(request)) {
        Ok(reply) => {
            Json(reply.explanations.iter().map(responses::Explanation::new).collect::<Value>()).into_response()
        }
        Err(error) => error_response(mdm_error_status(&error), &explain(&error)),
    }
}

/// Performs a console action for an API request whose JSON body has the parameters.
pub(super) async fn perform(
    State(app): State<Arc<App>>,
    viewer: Viewer,
    headers: HeaderMap,
    Path((list, verb)): Path<(String, String)>,
    Query(query): Query<Vec<(String, String)>>,
    body: Result<Json<Value>, JsonRejection>,
) -> Response {
    let body = match body {
        Ok(Json(body)) => body,
        Err(error) => return error_response(error.status(), &error.body_text()),
    };
    let path = format!("{list}/{verb}");
    let Some(action) = action::find(&path) else {
        return error_response(StatusCode::NOT_FOUND, &format!("there is no action `{path}`"));
    };
    let proof = headers.get(CSRF_HEADER).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let outcome = match (viewer.is_csrf_valid(proof), ActionParams::from_json(body)) {
        (false, _) => Err(ActionError::Csrf),
        (true, Err(refusal)) => Err(refusal),
        (true, Ok(params)) => action::run(action, &app, &viewer, &params, &query.into()).await,
    };
    let mut done = match outcome {
        Ok(done) => done,
        Err(refusal) => return error_response(action_error_status(&refusal), &refusal.to_string()),
    };
    let mut body = json!({"done": done.text});
    for (key, value) in &done.values {
        body[*key] = json!(value);
    }
    if let Some(creates @ (Creates::One(collection) | Creates::Several(collection))) = action.creates {
        let mut objects = Vec::new();
        for name in &done.objects {
            match api_collections::created_object(collection, &app, &viewer, name).await {
                Ok(object) => objects.push(object),
                Err(warning) => {
                    // Each further read could take a full timeout.
                    done.warnings.push(warning);
                    break;
                }
            }
        }
        match creates {
            _ if objects.is_empty() || objects.len() < done.objects.len() => {}
            Creates::One(_) => body["object"] = objects.swap_remove(0),
            Creates::Several(_) => body["objects"] = objects.into(),
        }
    }
    if !done.warnings.is_empty() {
        body["warnings"] = json!(done.warnings);
    }
    Json(body).into_response()
}
