//! Metrics and tracing for incoming gRPC calls.

use std::{
    task::{Context as TaskContext, Poll},
    time::Duration,
};

use tonic::{
    Code, Status,
    codegen::{BoxFuture, Service, http},
};
use tower_layer::Layer;

use super::{SERVED, attributes, context, duration_series, method, status};
use crate::display::format_duration;
use crate::telemetry::trace::ActiveSpan;

/// Measures all services of a port: `Server::builder().layer(ServerLayer::default())`.
#[derive(Clone, Copy, Debug, Default)]
pub struct ServerLayer(Option<Duration>);

impl ServerLayer {
    /// Returns a layer that also fails a request with `DEADLINE_EXCEEDED` if its response has not begun within `max`.
    /// With tonic's own `timeout`, both sides would see a cancellation by the caller instead.
    pub const fn with_timeout(max: Duration) -> Self {
        Self(Some(max))
    }
}

impl<S> Layer<S> for ServerLayer {
    type Service = InstrumentedService<S>;

    fn layer(&self, service: S) -> InstrumentedService<S> {
        InstrumentedService(service, self.0)
    }
}

/// A gRPC service whose incoming calls are measured and traced; see `ServerLayer`.
#[derive(Clone, Debug)]
pub struct InstrumentedService<S>(S, Option<Duration>);

impl<S, B, R> Service<http::Request<B>> for InstrumentedService<S>
where
    S: Service<http::Request<B>, Response = http::Response<R>>,
    S::Future: Send + 'static,
    R: Default,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<S::Response, S::Error>;

    fn poll_ready(&mut self, task: &mut TaskContext<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(task)
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        let span = ActiveSpan::server(context(request.headers()));
        let call = Call { span, method: method(request.uri().path()).to_owned(), ended: None };
        let answer = span.context().scope(self.0.call(request));
        let max = self.1;
        Box::pin(async move {
            let answer = match max {
                None => answer.await,
                Some(max) => tokio::time::timeout(max, answer).await.unwrap_or_else(|_| {
                    let why = format!("the request exceeded this server's timeout of {}", format_duration(max));
                    Ok(Status::deadline_exceeded(why).into_http())
                }),
            };
            let lost = || (Code::Internal, "the service produced no response".to_owned());
            call.end(answer.as_ref().map_or_else(|_| lost(), |answer| status(answer.headers())));
            answer
        })
    }
}

/// An in-flight request, recorded when dropped. If it is dropped without a status, the caller has cancelled it.
struct Call {
    span: ActiveSpan,
    method: String,
    ended: Option<(Code, String)>,
}

impl Call {
    fn end(mut self, how: (Code, String)) {
        self.ended = Some(how);
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let given_up = || (Code::Cancelled, "the caller cancelled the request".to_owned());
        let (code, message) = self.ended.take().unwrap_or_else(given_up);
        duration_series(&SERVED, &self.method, code).record(self.span.elapsed());
        let failure = is_failure(code).then_some(message);
        self.span.end(failure, || (self.method.clone(), attributes(&self.method, code)));
    }
}

/// Returns whether a code counts as a server error. By the semantic conventions, a caller's mistake does not.
const fn is_failure(code: Code) -> bool {
    match code {
        Code::Unknown
        | Code::DeadlineExceeded
        | Code::Unimplemented
        | Code::Internal
        | Code::Unavailable
        | Code::DataLoss => true,
        Code::Ok
        | Code::Cancelled
        | Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::ResourceExhausted
        | Code::FailedPrecondition
        | Code::Aborted
        | Code::OutOfRange
        | Code::Unauthenticated => false,
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;
    use crate::telemetry::metrics::{Data, REGISTRY};

    /// A mock gRPC service that never responds.
    struct HangingService;

    impl Service<http::Request<()>> for HangingService {
        type Response = http::Response<()>;
        type Error = Infallible;
        type Future = std::future::Pending<Result<Self::Response, Infallible>>;

        fn poll_ready(&mut self, _: &mut TaskContext<'_>) -> Poll<Result<(), Infallible>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, _: http::Request<()>) -> Self::Future {
            std::future::pending()
        }
    }

    #[tokio::test]
    async fn a_server_timeout_is_not_recorded_as_a_cancellation() {
        let request_for = |method: &str| http::Request::builder().uri(format!("/{method}")).body(()).unwrap();
        let answer = ServerLayer::with_timeout(Duration::from_millis(10))
            .layer(HangingService)
            .call(request_for("test/Ended"))
            .await
            .unwrap();
        assert_eq!(status(answer.headers()).0, Code::DeadlineExceeded);
        let given_up = ServerLayer::default().layer(HangingService).call(request_for("test/GivenUp"));
        assert!(tokio::time::timeout(Duration::from_millis(10), given_up).await.is_err());
        let seen = REGISTRY.snapshot();
        let count = |method, code| seen.value("rpc.server.call.duration", &["grpc", method, code]).map(Data::total);
        assert_eq!((count("test/Ended", "DEADLINE_EXCEEDED"), count("test/Ended", "CANCELLED")), (Some(1.0), None));
        assert_eq!(count("test/GivenUp", "CANCELLED"), Some(1.0));
    }
}
