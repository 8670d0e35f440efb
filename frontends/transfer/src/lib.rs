//! The transfer worker: runs inside `pflex sdc`, and moves the data of backups and replication.
//!
//! The MDM leader assigns the work (`poll`) and maps internal volumes to this client ([`volume`]). The worker keeps no
//! state of its own, so any other can continue its transfers. [`status`] collects what it reports, and [`pacing`] keeps
//! it out of the applications' way. `backups` and `replication` do the work.

pub mod backoff;
mod backups;
pub mod context;
pub mod pacing;
mod poll;
mod replication;
pub mod status;
#[cfg(test)]
mod testing;
pub mod volume;

use std::sync::Arc;

use futures::future::{self, BoxFuture};
use pflex_common::shutdown::Shutdown;
use pflex_sdc::daemon::WorkerInputs;
use tokio::sync::watch;

use self::{context::Context, status::StatusBoard, volume::Volumes};

/// Runs the worker until `shutdown`. This is the [`pflex_sdc::daemon::Worker`] of `pflex sdc`.
pub fn run(
    WorkerInputs { mdm, sdc, cluster, volumes, keys }: WorkerInputs,
    shutdown: Shutdown,
) -> BoxFuture<'static, ()> {
    let (sender, assignments) = watch::channel(Arc::default());
    let status = StatusBoard::default();
    let volumes = Volumes::of_client(volumes);
    let context = Context { mdm, sdc, cluster, assignments, status, volumes };
    Box::pin(async move {
        let replication = tokio::spawn(replication::run(context.clone(), shutdown.clone()));
        shutdown
            .run_until_cancelled(future::join(poll::run(&context, &keys, &sender), backups::run(context.clone())))
            .await;
        // A task's panic is already logged.
        let _ = replication.await;
    })
}
