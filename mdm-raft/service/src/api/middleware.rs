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

use futures::TryFutureExt as _;
use pflex_common::net::Peer;
use pflex_proto::grpc_error_status::{self, PARTIAL, Reason};
use tonic::{
    Code, Status,
    body::Body,
    codegen::{BoxFuture, Service, http},
    server::NamedService,
};

use super::{
    Call,
    auth::{access_control::Admission, caller::Caller, stream_expiry::end_on_expiry},
    dry_run::DryRun,
};

/// The request timeout. Longer than the slowest request, a Raft snapshot of the largest cluster. Streams respond at
/// once and are not limited.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
const TIMEOUT_HEADER: &str = "grpc-timeout";

impl Admission {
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
            peer.mark_authenticated_with(|| self.mdm.shares().connections.take(caller.holder().as_ref()).ok());
        }
        Ok(caller)
    }
}

/// Wraps a service with authentication and deadlines.
#[derive(Clone)]
pub(super) struct RequestMiddleware<S> {
    service: S,
    admission: Admission,
}

impl<S> RequestMiddleware<S> {
    pub(super) const fn new(service: S, admission: Admission) -> Self {
        Self { service, admission }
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
        self.service.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<B>) -> Self::Future {
        let caller = match self.admission.admit_request(request.uri().path(), request.headers(), request.extensions()) {
            Ok(caller) => caller,
            Err(refusal) => return Box::pin(std::future::ready(Ok(refusal.into_http()))),
        };
        let given = request.headers().get(TIMEOUT_HEADER).and_then(|value| parse_grpc_timeout(value.to_str().ok()?));
        let deadline = given.and_then(|timeout| Instant::now().checked_add(timeout));
        let credential = caller.credential();
        let partial = http::HeaderValue::try_from(caller.project()).ok().filter(|project| !project.is_empty());
        let mdm = self.admission.mdm.clone();
        let dry_run = request.extensions_mut().remove::<DryRun>();
        request.extensions_mut().insert(Call::new(&mdm, caller, deadline, dry_run));
        let answer = self.service.call(request).map_ok(|mut answer| {
            answer.headers_mut().extend(partial.map(|project| (http::HeaderName::from_static(PARTIAL), project)));
            answer
        });
        Box::pin(async move {
            match tokio::time::timeout(REQUEST_TIMEOUT, answer).await {
                Ok(answer) => answer.map(remap_decode_error).map(|answer| match credential {
                    Some(credential) => answer.map(|answer| end_on_expiry(answer, mdm, credential)),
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
}
