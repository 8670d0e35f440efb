//! The cluster selection flags `--mdm` and `--context`, accepted before the subcommand or anywhere after it.
//!
//! `up --mdm 3` has another meaning, and clap cannot exclude one command from a global option. So the flags are defined
//! twice: at the top level, and as globals within each subcommand.

use std::path::PathBuf;

use pflex_common::{
    net::{Endpoint, TlsContext},
    tls_pem_files::CA_CERTIFICATE,
};

use crate::{
    contexts_and_cluster_selection::{self, ClusterFlags, ContextFile},
    error::{Exit, Failure},
    mdm_address_cache::{self, Members},
    sudo_user,
};

/// The variable that names the directory with the cluster's CA certificate, `ca-cert.pem`. If set, connections to other
/// hosts require TLS.
const TLS_VARIABLE: &str = "PFLEX_TLS";

/// The cluster selection flags after the subcommand.
#[derive(clap::Args, Clone, Debug, Default)]
#[command(next_help_heading = "Cluster selection")]
pub(crate) struct Target {
    /// MDM addresses, as HOST:PORT,HOST:PORT,... [variable: PFLEX_MDM; default: from the context].
    #[arg(long, global = true, value_name = "HOST:PORT,...")]
    pub(crate) mdm: Option<String>,
    /// A context from ~/.config/pflex/config.toml [variable: PFLEX_CONTEXT; default: the current one].
    #[arg(long, global = true, value_name = "NAME", conflicts_with = "mdm")]
    pub(crate) context: Option<String>,
}

/// The cluster selection flags before the subcommand.
#[derive(clap::Args, Clone, Debug, Default)]
pub(crate) struct TopTarget {
    #[arg(id = "top_mdm", long = "mdm", hide = true, value_name = "HOST:PORT,...")]
    mdm: Option<String>,
    #[arg(id = "top_context", long = "context", hide = true, value_name = "NAME", conflicts_with = "top_mdm")]
    context: Option<String>,
}

impl TopTarget {
    /// Merges the cluster selection flags given before and after the subcommand; those after it win.
    pub(crate) fn merge(self, inner: Target) -> Target {
        if inner.mdm.is_some() || inner.context.is_some() {
            return inner;
        }
        Target { mdm: self.mdm, context: self.context }
    }
}

impl Target {
    /// Returns the cluster's MDMs, and makes `tls` trust its CA if one is configured.
    pub(crate) fn members(&self, tls: &TlsContext) -> Result<Members, Failure> {
        if let Some((source, dir)) = self.tls_dir() {
            tls.trust_ca(&dir).map_err(|error| Failure::new(Exit::Usage, format!("{source}: {error}")).cause(error))?;
        }
        let named = contexts_and_cluster_selection::resolve(&self.flags(), variable, load)?;
        // Add cached MDM addresses only if a context selected the cluster; an explicit MDM list is used as given.
        let by_name =
            self.mdm.is_some() || (self.context.is_none() && variable("PFLEX_MDM").is_some_and(|it| !it.is_empty()));
        if by_name {
            return Ok(Members { mdm: named, cluster: None, generation: None });
        }
        let mut members = mdm_address_cache::complete(named);
        if let Some((_, dir)) = self.tls_dir() {
            crate::setup::add_known_mdms(&dir, &mut members.mdm, tls);
        }
        Ok(members)
    }

    /// Returns the selected MDMs, from the contexts of the user who ran `sudo` if root's own select none. `None` if no
    /// flag, variable or current context selects a cluster.
    pub(crate) fn members_under_sudo(&self) -> Result<Option<Vec<Endpoint>>, Failure> {
        let flags = self.flags();
        let found = contexts_and_cluster_selection::resolve(&flags, variable, load).or_else(|failure| {
            contexts_and_cluster_selection::resolve(&flags, variable, || Ok(sudo_user::contexts())).map_err(|_| failure)
        });
        if self.is_explicit() { found.map(Some) } else { Ok(found.ok()) }
    }

    /// Whether a flag or a variable selects the cluster.
    pub(crate) fn is_explicit(&self) -> bool {
        let is_set = |name| variable(name).is_some_and(|value| !value.is_empty());
        self.has_flag() || is_set("PFLEX_MDM") || is_set("PFLEX_CONTEXT")
    }

    pub(crate) const fn has_flag(&self) -> bool {
        self.mdm.is_some() || self.context.is_some()
    }

    /// The PEM file of the cluster's CA; empty if no directory is configured.
    pub(crate) fn cluster_ca(&self) -> Result<Vec<u8>, Failure> {
        let Some(path) = self.tls_dir().map(|(_, dir)| dir.join(CA_CERTIFICATE)) else { return Ok(Vec::new()) };
        let pem = pflex_common::input::text_file::read_pem(&path).map(|pem| pem.to_vec());
        pem.map_err(|error| Failure::io(format!("read {}", path.display()), error))
    }

    /// Returns the directory with the cluster's CA certificate, and where it was configured, for error messages.
    fn tls_dir(&self) -> Option<(&'static str, PathBuf)> {
        let named = variable(TLS_VARIABLE).filter(|dir| !dir.is_empty()).map(|dir| (TLS_VARIABLE, PathBuf::from(dir)));
        named.or_else(|| Some(("context file", contexts_and_cluster_selection::ca_dir(&self.flags(), variable, load)?)))
    }

    /// Returns advice for an unreachable cluster that the current context has selected.
    pub(crate) fn context_hint(&self) -> Option<String> {
        contexts_and_cluster_selection::current_context_hint(&self.flags(), variable, load)
    }

    fn flags(&self) -> ClusterFlags {
        ClusterFlags { mdm: self.mdm.clone(), context: self.context.clone() }
    }
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

fn load() -> Result<ContextFile, Failure> {
    ContextFile::load(&contexts_and_cluster_selection::path()?)
}
