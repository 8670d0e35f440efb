//! Metrics and tracing for outgoing gRPC calls.

use std::task::{Context as TaskContext, Poll};

use tonic::{
    Code,
    codegen::{BoxFuture, Service, http},
};

use super::{CALLED, attributes, context, duration_series, method, status};
use crate::telemetry::trace::{ActiveSpan, Context, Kind};

/// A channel that measures its calls and propagates the trace context: the one in the call's metadata, or else the
/// current task's.
#[derive(Clone, Debug)]
pub struct InstrumentedChannel<S>(S);

impl<S> InstrumentedChannel<S> {
    /// Wraps a gRPC channel so that its outgoing calls are measured and traced.
    pub const fn new(channel: S) -> Self {
        Self(channel)
    }
}

impl<S, B, R> Service<http::Request<B>> for InstrumentedChannel<S>
where
    S: Service<http::Request<B>, Response = http::Response<R>>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<S::Response, S::Error>;

    fn poll_ready(&mut self, task: &mut TaskContext<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(task)
    }

    fn call(&mut self, mut request: http::Request<B>) -> Self::Future {
        let parent = context(request.headers()).or_else(Context::current);
        let span = ActiveSpan::child_or_root(parent, Kind::Client);
        let header = http::HeaderValue::try_from(span.context().to_string()).expect("digits and dashes are ASCII");
        request.headers_mut().insert(Context::HEADER, header);
        let method = method(request.uri().path()).to_owned();
        let answer = self.0.call(request);
        Box::pin(async move {
            let answer = answer.await;
            let unreached = || (Code::Unavailable, "the server is unreachable".to_owned());
            let (code, message) = answer.as_ref().map_or_else(|_| unreached(), |answer| status(answer.headers()));
            duration_series(&CALLED, &method, code).record(span.elapsed());
            let failure = (code != Code::Ok).then_some(message);
            span.end(failure, || (method.clone(), attributes(&method, code)));
            answer
        })
    }
}
