//! The Kubernetes operator: joins new pods to the cluster, and lets pods restart only while that is safe.
//!
//! Each pass of the [`reconciler`] builds a [`view`] of the pods and the cluster. Most tasks have a pure function that
//! decides from that view, and a `reconcile` function that applies the decision.
//!
//! Two operators may act at once around an election. Every change to a Kubernetes object therefore has a precondition,
//! and every change to the cluster is idempotent or is repaired by a later pass.

mod api_key;
mod error;
mod fault_sets;
mod first_pool;
mod join_tokens;
mod kubernetes;
mod mdm_replacement;
mod objects;
mod readiness_gate;
mod reconciler;
mod removed_nodes;
mod rolling_update;
#[cfg(test)]
mod testing;
mod view;

use std::path::PathBuf;

use pflex_admin::pool::Scheme;
use pflex_common::shutdown::Shutdown;

use self::{kubernetes::Kubernetes, objects::COMPONENT_LABEL, reconciler::Reconciler};
use crate::cluster::ClusterOptions;

/// The options of `pflex-csi operator`.
#[derive(clap::Args, Clone, Debug)]
pub struct Options {
    /// The cluster to operate.
    #[command(flatten)]
    pub cluster: ClusterOptions,
    /// The name of the Helm release.
    #[arg(long, value_name = "NAME")]
    pub release: String,
    /// The namespace of the Helm release.
    #[arg(long, value_name = "NAME")]
    pub namespace: String,
    /// A node's client is named with this prefix and the node's name.
    #[arg(long, value_name = "PREFIX")]
    pub client_name_prefix: String,
    /// Run in an MDM's pod, with its certificate, and act while that MDM is the leader, or the leader has no operator.
    /// Without this flag the cluster is external, and only clients are managed.
    #[arg(long, conflicts_with = "key_file", requires = "tls")]
    pub in_mdm_pod: bool,
    /// Create this pool, unless the cluster has ever had one.
    #[arg(long, value_name = "NAME", requires = "in_mdm_pod")]
    pub pool: Option<String>,
    /// The number of copies of that pool.
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..))]
    pub pool_copies: u32,
    /// The erasure scheme of that pool, in place of copies.
    #[arg(long, value_name = "K+M", conflicts_with = "pool_copies")]
    pub pool_erasure: Option<Scheme>,
    /// Put each server and MDM into the fault set that this label of its node names.
    #[arg(long, value_name = "LABEL", requires = "in_mdm_pod")]
    pub fault_set_label: Option<String>,
    /// Keep a working API key and the CA certificates in the Secret RELEASE-csi.
    #[arg(long, requires = "in_mdm_pod")]
    pub csi_secret: bool,
    /// Remove the client of a deleted node once it has been down for this long.
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    pub remove_clients_after: u64,
    /// The directory with the service account's `token` and `ca.crt`.
    #[arg(long, value_name = "DIR", default_value = "/var/run/secrets/kubernetes.io/serviceaccount")]
    pub service_account_dir: PathBuf,
}

impl Options {
    /// The label selector of the release's pods with one of these `components`, which are separated by commas.
    fn selector(&self, components: &str) -> String {
        let release = &self.release;
        format!("app.kubernetes.io/name=pflex,app.kubernetes.io/instance={release},{COMPONENT_LABEL} in ({components})")
    }
}

/// Reconciles the release's pods and Secrets with the cluster until `shutdown`.
///
/// # Errors
/// If the process does not run in a pod.
pub async fn run(options: Options, shutdown: Shutdown) -> Result<(), String> {
    let kubernetes = Kubernetes::in_pod(&options.service_account_dir, &options.namespace)?;
    shutdown.run_until_cancelled(Reconciler::new(options, kubernetes).run()).await;
    Ok(())
}
