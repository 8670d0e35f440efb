//! Middleware in front of every service: authenticates the caller and enforces deadlines. A request past its deadline
//! is not proposed, and no request holds resources forever, whether its body or its response stalls.
//!
//! tonic enforces `grpc-timeout` too, but polls the service first, so a request that arrived late would already be in
//! the log.

use std::{
    convert::Infallible,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use pflex_common::net::Peer;
use pflex_proto::grpc_error_status::{self, Reason};
use tonic::{
    Code, Status,
    body::Body,
    codegen::{BoxFuture, Service, http},
    server::NamedService,
};

use super::{
    Api,
    auth::{access_control::Caller, stream_expiry::end_on_expiry},
};

/// The request timeout. Longer than the slowest request, a Raft snapshot of the largest cluster. Streams respond at
/// once and are not limited.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
const TIMEOUT_HEADER: &str = "grpc-timeout";

tokio::task_local! {
    /// The deadline of the current request, if the caller set one.
    static DEADLINE: Option<Instant>;
}

/// Fails if the current request's deadline has passed. Call it immediately before proposing a command.
pub(super) fn check_deadline() -> Result<(), Status> {
    // The leader's own Raft proposals belong to no API request, so they have no request deadline.
    match DEADLINE.try_with(|deadline| *deadline).ok().flatten() {
        Some(deadline) if Instant::now() >= deadline => {
            let what = "the request's deadline expired before it was processed; nothing was changed";
            Err(grpc_error_status::status(Reason::DeadlinePassed, what))
        }
        Some(_) | None => Ok(()),
    }
}

impl Api {
    /// Checks the caller's cluster and rights, and protects its connection from eviction.
    pub(super) fn admit_request(
        &self,
        path: &str,
        headers: &http::HeaderMap,
        extensions: &http::Extensions,
    ) -> Result<Caller, Status> {
        self.check_cluster(path, headers, extensions.get())?;
        let caller = self.admit(path, headers, extensions)?;
        if let Some(peer) = extensions.get::<Peer>().filter(|_| caller.role().is_some()) {
            // A connection beyond its caller's share stays evictable.
            peer.mark_authenticated_with(|| self.shares().connections.take(caller.holder().as_ref()).ok());
        }
        Ok(caller)
    }
}

/// Wraps a service with authentication and deadlines.
#[derive(Clone)]
pub(super) struct RequestMiddleware<S>(S, Api);

impl<S> RequestMiddleware<S> {
    pub(super) const fn new(service: S, api: Api) -> Self {
        Self(service, api)
    }
}

impl<S: NamedService> NamedService for RequestMiddleware<S> {
    const NAME: &'static str = S::NAME;
}

impl<S, B> Service<http::Request<B>> for RequestMiddleware<S>
where
    S: Service<http::Request<B>, Response = http::Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        let caller = match self.1.admit_request(request.uri().path(), request.headers(), request.extensions()) {
            Ok(caller) => caller,
            Err(refusal) => return Box::pin(std::future::ready(Ok(refusal.into_http()))),
        };
        let given = request.headers().get(TIMEOUT_HEADER).and_then(|value| parse_grpc_timeout(value.to_str().ok()?));
        let deadline = given.and_then(|timeout| Instant::now().checked_add(timeout));
        let credential = caller.credential();
        let api = self.1.clone();
        let answer = caller.scope(DEADLINE.scope(deadline, self.0.call(request)));
        Box::pin(async move {
            match tokio::time::timeout(REQUEST_TIMEOUT, answer).await {
                Ok(answer) => answer.map(remap_decode_error).map(|answer| match credential {
                    Some(credential) => answer.map(|answer| end_on_expiry(answer, api, credential)),
                    None => answer,
                }),
                Err(_) => {
                    let what = format!(
                        "the request timed out after {} s; it may still have taken effect",
                        REQUEST_TIMEOUT.as_secs()
                    );
                    Ok(grpc_error_status::status(Reason::UnknownOutcome, what).into_http())
                }
            }
        })
    }
}

/// Reports an undecodable or oversized request as invalid. tonic reports these as `Internal` and `OutOfRange`.
fn remap_decode_error(answer: http::Response<Body>) -> http::Response<Body> {
    // Only a gRPC response without a body has its status in the headers rather than the trailers.
    let Some(status) = Status::from_header_map(answer.headers()) else { return answer };
    let unreadable = match status.code() {
        Code::Internal => status.message().contains("decode"),
        Code::OutOfRange => status.message().contains("message length too large"),
        _ => false,
    };
    if !unreadable || grpc_error_status::reason(&status).is_some() {
        return answer;
    }
    let what = format!("cannot decode the request: {}; nothing was changed", status.message());
    grpc_error_status::status(Reason::Invalid, what).into_http()
}

/// Parses a `grpc-timeout` value: at most eight digits and a unit.
fn parse_grpc_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.len() > 8 {
        return None;
    }
    let n: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(n * 3_600),
        "M" => Duration::from_secs(n * 60),
        "S" => Duration::from_secs(n),
        "m" => Duration::from_millis(n),
        "u" => Duration::from_micros(n),
        "n" => Duration::from_nanos(n),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_timeout_parses_every_unit_and_rejects_garbage() {
        assert_eq!(parse_grpc_timeout("1500m"), Some(Duration::from_millis(1_500)));
        assert_eq!(parse_grpc_timeout("2H"), Some(Duration::from_secs(7_200)));
        assert_eq!(parse_grpc_timeout("99999999M").map(|long| long.as_secs()), Some(99_999_999 * 60));
        for bad in ["", "S", "1", "-1S", "999999999S", "1x", "é"] {
            assert_eq!(parse_grpc_timeout(bad), None, "{bad}");
        }
    }

    #[tokio::test]
    async fn only_a_passed_deadline_refuses() {
        assert!(check_deadline().is_ok(), "there is no deadline outside a request");
        DEADLINE.scope(None, async { assert!(check_deadline().is_ok()) }).await;
        let later = Instant::now() + Duration::from_secs(60);
        DEADLINE.scope(Some(later), async { assert!(check_deadline().is_ok()) }).await;
        let refused = DEADLINE.scope(Some(Instant::now()), async { check_deadline() }).await.unwrap_err();
        assert_eq!(grpc_error_status::reason(&refused), Some(Reason::DeadlinePassed));
        assert_eq!(refused.code(), tonic::Code::DeadlineExceeded);
    }
}
