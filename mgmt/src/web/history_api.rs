//! The HTTP API's metric history of one object.

use std::sync::Arc;

use axum::{
    Json,
    extract::{Query, State, rejection::QueryRejection},
    http::StatusCode,
    response::{IntoResponse as _, Response},
};
use pflex_admin::mdm_read;
use pflex_common::mdm::MdmError;
use pflex_proto::pb::ListRequest;
use serde::Deserialize;

use super::{
    App, openapi::responses::History, page::form_submission::mdm_error_status, rest_api_handlers::error_response,
};
use crate::{cluster::explain, formatting, login::Viewer, object_history::Object};

pub(super) const PATH: &str = "/api/v1/history";
const NOUNS: [&str; 5] = ["volume", "pool", "sds", "device", "sdc"];

#[derive(Deserialize, Default)]
#[serde(default)]
pub(super) struct HistoryQuery {
    object: String,
    range_s: Option<u64>,
}

pub(super) async fn history(
    State(app): State<Arc<App>>,
    viewer: Viewer,
    query: Result<Query<HistoryQuery>, QueryRejection>,
) -> Response {
    let query = match query {
        Ok(Query(query)) => query,
        Err(error) => return error_response(error.status(), &error.body_text()),
    };
    let object = match query.object.split_once(' ') {
        None if query.object == "cluster" => Object::Cluster,
        Some((noun, name)) if NOUNS.contains(&noun) && !name.is_empty() => {
            match find_object(noun, name, &app, &viewer).await {
                Ok(Some((object, _))) => object,
                Ok(None) => return error_response(StatusCode::NOT_FOUND, &format!("{noun} “{name}” does not exist")),
                Err(error) => return error_response(mdm_error_status(&error), &explain(&error)),
            }
        }
        _ => {
            let why =
                format!("`object` must be `cluster`, or one of {} and a name, like `volume db`", NOUNS.join(", "));
            return error_response(StatusCode::BAD_REQUEST, &why);
        }
    };
    match app.store.history(object, formatting::now_ms() / 1_000, query.range_s.unwrap_or(3_600)).await {
        Ok(history) => Json(History::new(&history).0).into_response(),
        Err(error) => error_response(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
    }
}

/// Returns the object that has this name now, and when it was created; 0 if the cluster does not record that.
pub(super) async fn find_object(
    noun: &str,
    name: &str,
    app: &App,
    viewer: &Viewer,
) -> Result<Option<(Object, u64)>, MdmError> {
    if noun == "volume" {
        let request = ListRequest { stale: false, name: name.to_owned(), brief: false };
        let volumes = mdm_read!(viewer.caller, Admin.list_volumes(request))?.volumes;
        let volume = volumes.iter().find(|volume| volume.name == name);
        return Ok(volume.map(|volume| (Object::Volume(volume.id), volume.created_at_ms)));
    }
    let poll = viewer.view(app).poll.clone().unwrap_or_default();
    let mut pools = poll.pools.iter().filter_map(|row| row.pool.as_ref());
    let mut servers = poll.servers.iter().filter_map(|row| row.sds.as_ref());
    let mut devices = poll.servers.iter().flat_map(|row| &row.devices);
    let mut clients = poll.clients.iter().filter_map(|row| row.sdc.as_ref());
    let object = match noun {
        "pool" => pools.find(|pool| pool.name == name).map(|pool| Object::Pool(pool.id)),
        "sds" => servers.find(|sds| sds.name == name).map(|sds| Object::Server(sds.id)),
        "device" => devices.find(|device| device.id.to_string() == name).map(|device| Object::Device(device.id)),
        "sdc" => clients.find(|sdc| sdc.name == name).map(|sdc| Object::Client(sdc.id)),
        _ => None,
    };
    Ok(object.map(|object| (object, 0)))
}
