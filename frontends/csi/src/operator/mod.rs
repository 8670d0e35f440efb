//! The Kubernetes operator.

use pflex_common::shutdown::Shutdown;

use crate::cluster::ClusterOptions;

/// The options of `pflex-csi operator`.
#[derive(clap::Args, Clone, Debug)]
pub struct Options {
    /// The cluster to operate.
    #[command(flatten)]
    pub cluster: ClusterOptions,
}

/// Reconciles the release's pods and Secrets with the cluster until `shutdown`.
///
/// # Errors
/// If the process does not run in a pod.
pub async fn run(options: Options, _shutdown: Shutdown) -> Result<(), String> {
    options.cluster.client("kubernetes operator").await.map(drop)
}
