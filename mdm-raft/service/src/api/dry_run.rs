//! Dry runs (`pflex_proto::dry_run_path_prefix`): a request takes its real path, with the caller's real role, up to its
//! first change.
//!
//! There [`Call::propose`] applies the command to a scratch copy of the state instead of appending it to the log. The
//! handler then gets an error in either case, the real refusal or [`passed`], so nothing that would follow the change
//! runs.
//!
//! **Invariant:** a method whose rule has `dry_run` changes things only through its `Call`'s `propose`, or after
//! [`Call::stop_if_dry_run`]. Other methods, such as a transfer of leadership, would really happen.

use std::{
    convert::Infallible,
    sync::Arc,
    task::{Context, Poll},
};

use pflex_common::clock::wall_ms;
use pflex_mdm_core::{
    command::{Answer, Body, Command},
    state::State,
};
use pflex_proto::{
    auth::rules::Rule,
    dry_run_path_prefix::PREFIX,
    grpc_error_status::{self, Reason},
    ids::Revision,
};
use tokio::sync::Mutex;
use tonic::{
    Status,
    body::Body as HttpBody,
    codec::EncodeBody,
    codegen::{BoxFuture, Service, http},
    metadata::MetadataValue,
    server::NamedService,
    service::Routes,
};
use tonic_prost::ProstEncoder;

use super::{Call, error};

/// The gRPC metadata key that marks the internal error by which [`passed`] ends a successful dry run. It never leaves
/// this process.
const PASSED: &str = "pflex-dry-run-passed";

/// Marks a request as a dry run. The lock allows one scratch copy of the state at a time.
#[derive(Clone, Default)]
pub(super) struct DryRun(Arc<Mutex<()>>);

/// The gRPC service that runs a request as a dry run, through the same handler as the real request.
#[derive(Clone)]
pub(super) struct DryRuns {
    routes: Routes,
    mark: DryRun,
}

impl DryRuns {
    pub(super) fn new(routes: Routes) -> Self {
        Self { routes, mark: DryRun::default() }
    }
}

impl NamedService for DryRuns {
    const NAME: &'static str = PREFIX.split_at(1).1;
}

impl Service<http::Request<HttpBody>> for DryRuns {
    type Response = http::Response<HttpBody>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: http::Request<HttpBody>) -> Self::Future {
        let Some(real) = real_path(request.uri().path()) else {
            return Box::pin(std::future::ready(Ok(Status::unimplemented(
                "this method has no dry run; nothing was changed",
            )
            .into_http())));
        };
        *request.uri_mut() = real;
        request.extensions_mut().insert(self.mark.clone());
        let mut routes = self.routes.clone();
        Box::pin(async move {
            let answer = routes.call(request).await?;
            Ok(if answer.headers().contains_key(PASSED) { empty_reply() } else { answer })
        })
    }
}

/// Whether `status` ends a dry run that has succeeded so far.
pub(super) fn has_passed(status: &Status) -> bool {
    status.metadata().contains_key(PASSED)
}

impl Call {
    pub(in crate::api) const fn is_dry_run(&self) -> bool {
        self.dry_run.is_some()
    }

    /// Ends a dry run successfully; does nothing in a real request. Call it before a change that is not a Raft command.
    pub(in crate::api) fn stop_if_dry_run(&self) -> Result<(), Status> {
        if self.is_dry_run() { Err(passed()) } else { Ok(()) }
    }

    /// Ends a dry run with the outcome that `body` would have; does nothing in a real request.
    pub(super) async fn stop_dry_run_at(&self, body: &Body) -> Result<(), Status> {
        let Some(DryRun(scratch)) = self.dry_run.clone() else { return Ok(()) };
        let one_copy = scratch.lock_owned().await;
        self.inspect(false, |_| ()).await?;
        let bodies: Vec<Body> = self.mdm.unrecorded_layer_support(body).into_iter().chain([body.clone()]).collect();
        let mdm = self.mdm.clone();
        let project = self.project().to_owned();
        // A command that changes many rows takes too long for an async worker thread.
        let applied = tokio::task::spawn_blocking(move || {
            let _one_copy = one_copy;
            let mut state = mdm.read_local(State::clone);
            bodies.into_iter().fold(None, |_, body| {
                let revision = Revision(state.revision().get() + 1);
                state
                    .apply(revision, mdm.log_time(), &Command::internal(wall_ms(), body).in_project(project.clone()))
                    .outcome
                    .result
            })
        });
        let answer = applied.await.map_err(|error| grpc_error_status::status(Reason::Internal, error.to_string()))?;
        if let Some(Answer::Error(refusal)) = answer {
            return Err(error::from_rejection(&refusal));
        }
        Err(passed())
    }
}

fn real_path(path: &str) -> Option<http::Uri> {
    let real = path.strip_prefix(PREFIX)?;
    Rule::of(real).has_dry_run.then(|| real.parse().ok())?
}

/// Returns the internal error that stops the handler of a successful dry run before it changes anything.
fn passed() -> Status {
    let mut status = Status::aborted("the dry run has passed");
    status.metadata_mut().insert(PASSED, MetadataValue::from_static("1"));
    status
}

/// The reply to a successful dry run: a protobuf message without fields, which is valid for every reply type.
fn empty_reply() -> http::Response<HttpBody> {
    let message = futures::stream::iter([Ok(())]);
    let body = EncodeBody::new_server(ProstEncoder::<()>::default(), message, None, Default::default(), None);
    let mut reply = http::Response::new(HttpBody::new(body));
    reply.headers_mut().insert(http::header::CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
    reply
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_declared_methods_have_a_dry_run() {
        assert_eq!(real_path("/dry-run/pflex.v1.Admin/DeleteVolume").unwrap(), "/pflex.v1.Admin/DeleteVolume");
        assert_eq!(real_path("/dry-run/pflex.v1.Cluster/TransferLeader"), None);
    }
}
