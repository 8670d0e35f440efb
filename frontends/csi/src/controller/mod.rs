//! The CSI controller plugin.
//!
//! It has no state of its own. Each call reads from the cluster what is already done and does the rest, so a repeated
//! call completes one that was interrupted between any two steps.

mod connection;
mod create;
mod error;
mod group_snapshot;
mod labels;
mod listing;
mod lookup;
mod parameters;
mod pool;
mod publish;
mod service;
mod size;
mod snapshot;
mod volume;

use std::sync::Arc;

use pflex_common::shutdown::Shutdown;
use tonic::service::Routes;

use crate::pb::{controller_server::ControllerServer, group_controller_server::GroupControllerServer};
use crate::{cluster::ClusterOptions, server::ServerOptions};

/// The options of `pflex-csi controller`.
#[derive(clap::Args, Clone, Debug)]
pub struct Options {
    /// Where to serve.
    #[command(flatten)]
    pub server: ServerOptions,
    /// The cluster whose volumes are managed.
    #[command(flatten)]
    pub cluster: ClusterOptions,
}

/// Serves the Identity, Controller and GroupController services until `shutdown`.
///
/// # Errors
/// If the socket cannot be opened.
pub async fn run(options: Options, shutdown: Shutdown) -> Result<(), String> {
    let service = Arc::new(service::Service::new(options.cluster));
    let routes = Routes::new(ControllerServer::from_arc(Arc::clone(&service)))
        .add_service(GroupControllerServer::from_arc(service));
    crate::server::serve(&options.server, routes, shutdown).await
}
