//! `--mdm` and `--context`: which cluster. They may stand before the noun or anywhere after it.
//!
//! Clap has no option that is global but absent from one command, and `up --mdm 3` means another thing; so the pair
//! exists twice, at the top and, global from there on, in each noun.

use std::path::PathBuf;

use pflex_common::{net::identity, tls::AUTHORITY};

use crate::{
    context::{self, ContextFile, Wishes},
    error::{Exit, Failure},
    members::{self, Members},
};

/// The variable that names the directory with the cluster's CA certificate, `ca-cert.pem`. If set, connections to other
/// hosts require TLS.
const TLS: &str = "PFLEX_TLS";

/// The pair inside a noun.
#[derive(clap::Args, Clone, Debug, Default)]
#[command(next_help_heading = "Which cluster")]
pub(crate) struct Target {
    /// The MDMs, as HOST:PORT,HOST:PORT,... [variable: PFLEX_MDM; default: those of the context].
    #[arg(long, global = true, value_name = "HOST:PORT,...")]
    pub(crate) mdm: Option<String>,
    /// A context of ~/.config/pflex/config.toml [variable: PFLEX_CONTEXT; default: the current one].
    #[arg(long, global = true, value_name = "NAME", conflicts_with = "mdm")]
    pub(crate) context: Option<String>,
}

/// The pair before the noun.
#[derive(clap::Args, Clone, Debug, Default)]
pub(crate) struct TopTarget {
    #[arg(id = "top_mdm", long = "mdm", hide = true, value_name = "HOST:PORT,...")]
    mdm: Option<String>,
    #[arg(id = "top_context", long = "context", hide = true, value_name = "NAME", conflicts_with = "top_mdm")]
    context: Option<String>,
}

impl TopTarget {
    /// Merges both positions; flags after the noun win.
    pub(crate) fn under(self, inner: Target) -> Target {
        if inner.mdm.is_some() || inner.context.is_some() {
            return inner;
        }
        Target { mdm: self.mdm, context: self.context }
    }
}

impl Target {
    pub(crate) fn members(&self) -> Result<Members, Failure> {
        if let Some((source, dir)) = self.tls_dir() {
            identity::trust(&dir)
                .map_err(|error| Failure::new(Exit::Usage, format!("{source}: {error}")).cause(error))?;
        }
        let named = context::resolve(&self.wishes(), variable, load)?;
        // An explicit MDM list is not extended from the member cache.
        let by_name =
            self.mdm.is_some() || (self.context.is_none() && variable("PFLEX_MDM").is_some_and(|it| !it.is_empty()));
        Ok(if by_name { Members { mdm: named, cluster: None } } else { members::complete(named) })
    }

    /// The PEM file of the cluster's CA; empty if no directory is configured.
    pub(crate) fn cluster_ca(&self) -> Result<Vec<u8>, Failure> {
        let Some(path) = self.tls_dir().map(|(_, dir)| dir.join(AUTHORITY)) else { return Ok(Vec::new()) };
        let pem = pflex_common::text_file::read_pem(&path).map(|pem| pem.to_vec());
        pem.map_err(|error| Failure::io(format!("read {}", path.display()), error))
    }

    /// What names the directory with the CA certificate, and that directory.
    fn tls_dir(&self) -> Option<(&'static str, PathBuf)> {
        let named = variable(TLS).filter(|dir| !dir.is_empty()).map(|dir| (TLS, PathBuf::from(dir)));
        named.or_else(|| Some(("context file", context::tls(&self.wishes(), variable, load)?)))
    }

    /// See [`context::chosen`].
    pub(crate) fn chosen(&self) -> Option<String> {
        context::chosen(&self.wishes(), variable, load)
    }

    fn wishes(&self) -> Wishes {
        Wishes { mdm: self.mdm.clone(), context: self.context.clone() }
    }
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

fn load() -> Result<ContextFile, Failure> {
    ContextFile::load(&context::path()?)
}
