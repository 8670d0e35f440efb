//! Ends a streaming response when its credential expires or is revoked. A watch can run for months and outlive its
//! login or API key.

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http_body::Frame;
use pflex_mdm_core::state::model::CredentialId;
use pflex_proto::grpc_error_status::{self, Reason};
use tokio::time::{Interval, MissedTickBehavior};
use tonic::{Status, body::Body, codegen::http::HeaderMap};

use super::access_control::credential_error_text;
use crate::api::Mdm;

/// How often an open response stream checks that its caller's credential is still valid.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

struct ExpiringBody {
    body: Body,
    mdm: Mdm,
    credential: CredentialId,
    checks: Interval,
}

/// Wraps a response body so that it ends when `credential` becomes invalid.
pub(crate) fn end_on_expiry(body: Body, mdm: Mdm, credential: CredentialId) -> Body {
    let mut checks = tokio::time::interval_at(tokio::time::Instant::now() + CHECK_INTERVAL, CHECK_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    Body::new(ExpiringBody { body, mdm, credential, checks })
}

impl http_body::Body for ExpiringBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        while self.checks.poll_tick(context).is_ready() {
            let now = self.mdm.log_time();
            if let Err(rejection) =
                self.mdm.read_local(|state| state.auth().check_credential_valid(self.credential, now))
            {
                let expired = grpc_error_status::status(Reason::NotLoggedIn, credential_error_text(rejection));
                // gRPC sends the final status in trailers. Drop the inner body so that it cannot send trailers too.
                self.body = Body::empty();
                let mut trailers = HeaderMap::new();
                expired.add_header(&mut trailers)?;
                return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
            }
        }
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}
