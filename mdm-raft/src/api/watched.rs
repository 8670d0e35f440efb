//! Ends a streaming response when its credential expires or is revoked. A watch can run for months and outlive its
//! login or API key.

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http_body::Frame;
use pflex_proto::status::{self, Reason};
use tokio::time::{Interval, MissedTickBehavior};
use tonic::{Status, body::Body, codegen::http::HeaderMap};

use super::{Api, access::flaw_words};
use crate::state::model::CredentialId;

/// The interval between credential checks.
const LOOK: Duration = Duration::from_secs(1);

struct Watched {
    answer: Body,
    api: Api,
    credential: CredentialId,
    looks: Interval,
}

/// Wraps a response body so that it ends when `credential` becomes invalid.
pub(super) fn watched(answer: Body, api: Api, credential: CredentialId) -> Body {
    let mut looks = tokio::time::interval_at(tokio::time::Instant::now() + LOOK, LOOK);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    Body::new(Watched { answer, api, credential, looks })
}

impl http_body::Body for Watched {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        while self.looks.poll_tick(context).is_ready() {
            let now = self.api.log_time();
            if let Err(flaw) = self.api.look(|state| state.is_in_force(self.credential, now)) {
                let over = status::status(Reason::NotLoggedIn, flaw_words(flaw));
                // gRPC sends the final status in trailers. Drop the inner body so that it cannot send trailers too.
                self.answer = Body::empty();
                let mut trailers = HeaderMap::new();
                over.add_header(&mut trailers)?;
                return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
            }
        }
        Pin::new(&mut self.answer).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.answer.is_end_stream()
    }
}
