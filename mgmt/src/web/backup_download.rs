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
use pflex_proto::{pb::BackupRequest, rpc};
use tonic::Status;

use super::{App, page::form_submission::mdm_error_status, rest_api_handlers::error_response};
use crate::{cluster::explain, formatting, login::Viewer};

/// The URL path of the metadata backup download.
pub(super) const PATH: &str = "/api/v1/cluster/backup";
/// Timeout between two messages of the metadata backup that the MDM streams.
const STREAM_TIMEOUT: Duration = Duration::from_secs(60);

/// Renders the link that downloads a metadata backup, for the console's cluster page.
pub(super) fn download_link() -> Markup {
    html! {
        p {
            a href=(PATH) download { "Download a backup" }
            " " span.hint { "Cluster metadata, without secrets or volume data. Restore it with " code { "pflex cluster restore" } "." }
        }
    }
}

/// Streams a metadata backup; the cluster checks the user's role. HTTP clients and `pflex cluster restore` both detect
/// a truncated download.
pub(super) async fn download(_: State<Arc<App>>, viewer: Viewer) -> Response {
    let parts = match viewer.caller.stream(rpc::Cluster::backup, BackupRequest::default()).await {
        Ok(parts) => parts,
        Err(error) => return error_response(mdm_error_status(&error), &explain(&error)),
    };
    let parts = stream::try_unfold(parts, async |mut parts| {
        let part = tokio::time::timeout(STREAM_TIMEOUT, parts.message()).await;
        let part = part.map_err(|_| Status::deadline_exceeded("the MDM stopped sending the metadata backup"))??;
        Ok::<_, Status>(part.map(|part| (part.data, parts)))
    });
    let time = formatting::time(formatting::now_ms()).chars().take(16).filter(|c| *c != ':').collect::<String>();
    let name = format!("attachment; filename=\"pflex-{time}.backup\"");
    let headers = [(header::CONTENT_TYPE, "application/octet-stream".to_owned()), (header::CONTENT_DISPOSITION, name)];
    (headers, Body::from_stream(parts)).into_response()
}
