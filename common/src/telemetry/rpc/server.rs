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

use super::{SERVED, attributes, context, method, of, status};
use crate::display::format_duration;
use crate::telemetry::trace::Started;

/// Measures all services of a port: `Server::builder().layer(ServerLayer::default())`.
#[derive(Clone, Copy, Debug, Default)]
pub struct ServerLayer(Option<Duration>);

impl ServerLayer {
    /// Returns a layer that also fails a request with `DEADLINE_EXCEEDED` if its response has not begun within `max`.
    /// With tonic's own `timeout`, both sides would see a cancellation by the caller instead.
    pub const fn within(most: Duration) -> Self {
        Self(Some(most))
    }
}

impl<S> Layer<S> for ServerLayer {
    type Service = Answering<S>;

    fn layer(&self, service: S) -> Answering<S> {
        Answering(service, self.0)
    }
}

/// A service wrapped by `ServerLayer`.
#[derive(Clone, Debug)]
pub struct Answering<S>(S, Option<Duration>);

impl<S, B, R> Service<http::Request<B>> for Answering<S>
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
        let span = Started::server(context(request.headers()));
        let call = Call { span, method: method(request.uri().path()).to_owned(), ended: None };
        let (answer, most) = (span.context().scope(self.0.call(request)), self.1);
        Box::pin(async move {
            let answer = match most {
                None => answer.await,
                Some(most) => tokio::time::timeout(most, answer).await.unwrap_or_else(|_| {
                    let why = format!("the request exceeded this server's timeout of {}", format_duration(most));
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
    span: Started,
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
        let (code, says) = self.ended.take().unwrap_or_else(given_up);
        of(&SERVED, &self.method, code).record(self.span.elapsed());
        let failure = is_failure(code).then_some(says);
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

    /// A service that never responds.
    struct Silent;

    impl Service<http::Request<()>> for Silent {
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
    async fn a_request_that_the_server_ends_is_not_one_that_its_caller_gave_up() {
        let ask = |method: &str| http::Request::builder().uri(format!("/{method}")).body(()).unwrap();
        let answer =
            ServerLayer::within(Duration::from_millis(10)).layer(Silent).call(ask("test/Ended")).await.unwrap();
        assert_eq!(status(answer.headers()).0, Code::DeadlineExceeded);
        let given_up = ServerLayer::default().layer(Silent).call(ask("test/GivenUp"));
        assert!(tokio::time::timeout(Duration::from_millis(10), given_up).await.is_err());
        let seen = REGISTRY.snapshot();
        let count = |method, code| seen.value("rpc.server.call.duration", &["grpc", method, code]).map(Data::total);
        assert_eq!((count("test/Ended", "DEADLINE_EXCEEDED"), count("test/Ended", "CANCELLED")), (Some(1.0), None));
        assert_eq!(count("test/GivenUp", "CANCELLED"), Some(1.0));
    }
}
