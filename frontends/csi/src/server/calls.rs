//! Logs each failed call once, and keeps track of work that outlives its call. Requests are never logged.

use std::{
    sync::Arc,
    task::{Context as TaskContext, Poll},
    time::Instant,
};

use pflex_common::{display::format_duration, telemetry::trace::Context};
use tokio::task::JoinError;
use tokio_util::task::TaskTracker;
use tonic::{
    Status,
    codegen::{BoxFuture, Service, http},
};

tokio::task_local! {
    /// The call that the current task works on.
    static CURRENT: Call;
}

/// Runs `work` in a task that continues if the returned future is dropped. The task belongs to the current call: it has
/// its trace context, and delays the server's shutdown.
pub(crate) async fn run_to_completion<T: Send + 'static>(
    work: impl Future<Output = Result<T, Status>> + Send + 'static,
) -> Result<Result<T, Status>, JoinError> {
    let outside_a_call = |_| Call { method: "an operation".into(), tasks: TaskTracker::new() };
    let call = CURRENT.try_with(Call::clone).unwrap_or_else(outside_a_call);
    let trace = Context::current();
    let work = CURRENT.scope(call.clone(), Context::scope_optional(trace, work));
    let method = call.method;
    let mut outcome = call.tasks.spawn(async move { Outcome { result: Some(work.await), method, trace } }).await?;
    Ok(outcome.result.take().expect("the result is taken only here"))
}

/// A gRPC service whose failed and cancelled calls are logged.
#[derive(Clone)]
pub(super) struct LoggedCalls<S> {
    service: S,
    tasks: TaskTracker,
}

impl<S> LoggedCalls<S> {
    /// `tasks` tracks what the calls pass to [`run_to_completion`].
    pub(super) const fn new(service: S, tasks: TaskTracker) -> Self {
        Self { service, tasks }
    }
}

impl<S, B, R> Service<http::Request<B>> for LoggedCalls<S>
where
    S: Service<http::Request<B>, Response = http::Response<R>>,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<S::Response, S::Error>;

    fn poll_ready(&mut self, task: &mut TaskContext<'_>) -> Poll<Result<(), S::Error>> {
        self.service.poll_ready(task)
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        let method: Arc<str> = request.uri().path().rsplit('/').next().unwrap_or_default().into();
        let call = Call { method: Arc::clone(&method), tasks: self.tasks.clone() };
        let response = CURRENT.scope(call, self.service.call(request));
        Box::pin(async move {
            let mut waiting = Waiting { method, since: Some(Instant::now()) };
            let response = response.await;
            waiting.since = None;
            // Only a failed call has its status in the headers.
            if let Some(status) = response.as_ref().ok().and_then(|sent| Status::from_header_map(sent.headers())) {
                log_failure(&waiting.method, &status);
            }
            response
        })
    }
}

#[derive(Clone)]
struct Call {
    method: Arc<str>,
    tasks: TaskTracker,
}

/// Logs that the caller gave up, if it is dropped before the response is ready.
struct Waiting {
    method: Arc<str>,
    since: Option<Instant>,
}

impl Drop for Waiting {
    fn drop(&mut self) {
        if let Some(since) = self.since {
            let waited = format_duration(since.elapsed());
            tracing::info!("the caller of {} gave up after {waited}; a change that has begun continues", self.method);
        }
    }
}

/// The result of a task. Logs a failure that no caller has taken.
struct Outcome<T> {
    result: Option<Result<T, Status>>,
    method: Arc<str>,
    trace: Option<Context>,
}

impl<T> Drop for Outcome<T> {
    fn drop(&mut self) {
        let Some(Err(status)) = &self.result else { return };
        match self.trace {
            Some(trace) => trace.sync_scope(|| log_failure(&self.method, status)),
            None => log_failure(&self.method, status),
        }
    }
}

fn log_failure(method: &str, status: &Status) {
    tracing::warn!(code = ?status.code(), "{method} failed: {}", pflex_common::display::escape::line(status.message()));
}
