//! Resolves the cluster selection flags to the addresses of the MDMs and the certificate of their CA.

use std::path::{Path, PathBuf};

use pflex_common::{
    mdm::{MdmClient, load_members},
    net::{Endpoint, TlsContext},
    tls_pem_files::CA_CERTIFICATE,
};

use super::{
    address_cache::{self, Members},
    contexts::{self, ClusterFlags, ContextFile},
    sudo_user,
};
use crate::{
    args::target::Target,
    base::{
        error::{Exit, Failure},
        role::Role,
    },
};

/// The variable that names the directory with the cluster's CA certificate, `ca-cert.pem`. If set, connections to other
/// hosts require TLS.
const TLS_VARIABLE: &str = "PFLEX_TLS";

impl Target {
    /// Returns the cluster's MDMs, and makes `tls` trust its CA if one is configured.
    pub(crate) fn members(&self, tls: &TlsContext) -> Result<Members, Failure> {
        if let Some((source, dir)) = self.tls_dir() {
            tls.trust_ca(&dir).map_err(|error| Failure::new(Exit::Usage, format!("{source}: {error}")).cause(error))?;
        }
        let named = contexts::resolve(&self.flags(), variable, load)?;
        // Add cached MDM addresses only if a context selected the cluster; an explicit MDM list is used as given.
        let by_name =
            self.mdm.is_some() || (self.context.is_none() && variable("PFLEX_MDM").is_some_and(|it| !it.is_empty()));
        if by_name {
            return Ok(Members { mdm: named, cluster: None, generation: None });
        }
        let mut members = address_cache::complete(named);
        if let Some((_, dir)) = self.tls_dir() {
            add_known_mdms(&dir, &mut members.mdm, tls);
        }
        Ok(members)
    }

    /// Returns the selected MDMs, from the contexts of the user who ran `sudo` if root's own select none. `None` if no
    /// flag, variable or current context selects a cluster.
    pub(crate) fn members_under_sudo(&self) -> Result<Option<Vec<Endpoint>>, Failure> {
        let flags = self.flags();
        let found = contexts::resolve(&flags, variable, load)
            .or_else(|failure| contexts::resolve(&flags, variable, || Ok(sudo_user::contexts())).map_err(|_| failure));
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
        named.or_else(|| Some(("context file", contexts::ca_dir(&self.flags(), variable, load)?)))
    }

    /// Returns advice for an unreachable cluster that the current context has selected.
    pub(crate) fn context_hint(&self) -> Option<String> {
        contexts::current_context_hint(&self.flags(), variable, load)
    }

    fn flags(&self) -> ClusterFlags {
        ClusterFlags { mdm: self.mdm.clone(), context: self.context.clone() }
    }
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

fn load() -> Result<ContextFile, Failure> {
    ContextFile::load(&contexts::path()?)
}

/// Adds the MDMs that this host's server and client know, if they are of the same cluster. The context of the first
/// host names only its own MDM, and must still find the others while that one is down. `tls_dir` is the context's, in
/// the data directory of one of the host's daemons. `tls` learns the MDMs' other networks.
pub(crate) fn add_known_mdms(tls_dir: &Path, mdms: &mut Vec<Endpoint>, tls: &TlsContext) {
    let Some(host) = tls_dir.ancestors().nth(2) else { return };
    for role in [Role::Sds, Role::Sdc] {
        let mut known = load_members(&host.join(role.as_str()).join(MdmClient::MEMBERS_FILE));
        if known.iter().any(|mdm| mdms.contains(mdm)) {
            known.retain(|mdm| !mdms.contains(mdm));
            mdms.extend(known);
            tls.networks().load(&host.join(role.as_str()));
        }
    }
}
