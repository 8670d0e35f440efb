//! Passes the API calls that followers relay from the Raft port to the API.
//!
//! They use this port because a follower is known to reach it.

use std::convert::Infallible;

use pflex_proto::grpc_error_status;
use tokio::sync::{mpsc, oneshot};
use tonic::{Status, body::Body, codegen::http};

/// The API takes each call at once, so the queue only covers a burst.
pub(crate) const MAX_QUEUED: usize = 1_024;

/// A request, and where to send its response.
pub type RelayedCall = (http::Request<Body>, oneshot::Sender<http::Response<Body>>);

/// Answers a request that is not for the Raft service.
pub(crate) async fn serve(
    api: mpsc::Sender<RelayedCall>,
    request: http::Request<Body>,
) -> Result<http::Response<Body>, Infallible> {
    if !request.headers().contains_key(grpc_error_status::RELAYED_FOR) {
        // Without a message, a client would take this port for the API of an older release.
        let message = "this is an MDM's Raft port; give the address of its API, by default on port 8001";
        return Ok(Status::unimplemented(message).into_http());
    }
    let (reply, replied) = oneshot::channel();
    drop(api.send((request, reply)).await);
    Ok(replied.await.unwrap_or_else(|_| Status::unavailable("this MDM is stopping").into_http()))
}
