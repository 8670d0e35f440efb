//! Metadata backup download for administrators. The console streams it and stores nothing.

use std::{sync::Arc, time::Duration};

use axum::{
    body::Body,
    extract::State,
    http::header,
    response::{IntoResponse as _, Response},
};
use futures::stream;
use maud::{Markup, html};
use pflex_proto::pb::{BackupRequest, cluster_client::ClusterClient};
use tonic::Status;

use super::{App, api::error_response, page::lists_and_forms::status_of_error};
use crate::{
    cluster::{explain, mdm_read},
    formatting,
    login::Viewer,
};

/// The download's URL path.
pub(super) const PATH: &str = "/api/v1/cluster/backup";
/// Timeout between two messages of the backup stream.
const STREAM_TIMEOUT: Duration = Duration::from_secs(60);

/// Renders the download link for the cluster page.
pub(super) fn download_link() -> Markup {
    html! {
        p {
            a href=(PATH) download { "Download a backup" }
            " " span.hint { "Cluster metadata, without secrets or volume data. Restore it with " code { "pflex cluster restore" } "." }
        }
    }
}

/// Streams a backup; the cluster checks the role. An interrupted download lacks its ending, which HTTP clients and the
/// restore both detect.
pub(super) async fn download(_: State<Arc<App>>, viewer: Viewer) -> Response {
    let parts = match mdm_read!(viewer.caller, ClusterClient.backup(BackupRequest::default())) {
        Ok(parts) => parts,
        Err(error) => return error_response(status_of_error(&error), &explain(&error)),
    };
    let parts = stream::try_unfold(parts, async |mut parts| {
        let part = tokio::time::timeout(STREAM_TIMEOUT, parts.message()).await;
        let part = part.map_err(|_| Status::deadline_exceeded("the MDM stopped sending"))??;
        Ok::<_, Status>(part.map(|part| (part.data, parts)))
    });
    let time = formatting::time(formatting::now_ms()).chars().take(16).filter(|c| *c != ':').collect::<String>();
    let name = format!("attachment; filename=\"pflex-{time}.backup\"");
    let headers = [(header::CONTENT_TYPE, "application/octet-stream".to_owned()), (header::CONTENT_DISPOSITION, name)];
    (headers, Body::from_stream(parts)).into_response()
}
