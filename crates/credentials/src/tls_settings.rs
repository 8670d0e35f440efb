//! The configuration keys for TLS inside the cluster, which every kind of process has, and what they resolve to.

use std::path::{Path, PathBuf};

use pflex_common::{
    net::{
        TlsContext,
        tls_context::{DataPlaneMode, TlsMode},
    },
    tls_pem_files::TlsError,
};

use crate::Certificates;

/// The configuration key that names the directory with this process's certificates.
pub const TLS_CERTIFICATES: &str = "tls_certificates";
/// The configuration key that sets the TLS mode: `accept`, `use` or `require`.
pub const TLS_MODE: &str = "tls_mode";
/// The configuration key that says whether data is encrypted between hosts.
pub const DATA_PLANE: &str = "data_plane";
/// The configuration key that says whether root and the process's own user need no credentials on loopback connections.
pub const TRUST_LOOPBACK: &str = "trust_loopback";

/// The TLS-related entries of a configuration file, before validation.
#[derive(Debug)]
pub struct TlsKeys {
    /// The configured directory of this process's TLS certificates ([`TLS_CERTIFICATES`]).
    pub certificates: Option<String>,
    /// The TLS mode: `accept`, `use` or `require` ([`TLS_MODE`]).
    pub mode: Option<String>,
    /// Whether and how block data is protected between hosts ([`DATA_PLANE`]).
    pub data_plane: Option<String>,
    /// Whether root and this process's user need no credentials on loopback ([`TRUST_LOOPBACK`]).
    pub trust_loopback: Option<bool>,
}

impl TlsKeys {
    /// Validates the keys. Without a [`TlsSettings`] the process uses plaintext.
    ///
    /// # Errors
    /// What is wrong, with the name of the key.
    pub fn resolve(self, data_dir: Option<&Path>) -> Result<(Option<TlsSettings>, DataPlaneMode), String> {
        let mode = self.mode.map(|mode| mode.parse::<TlsMode>()).transpose();
        let mode = mode.map_err(|error| format!("`{TLS_MODE}`: {error}"))?;
        let plane = self.data_plane.map(|plane| plane.parse::<DataPlaneMode>()).transpose();
        let plane = plane.map_err(|error| format!("`{DATA_PLANE}`: {error}"))?.unwrap_or_default();
        let tls = match (self.certificates, mode) {
            (None, Some(_)) => return Err(format!("`{TLS_MODE}` requires `{TLS_CERTIFICATES}`")),
            (Some(dir), mode) => Some(TlsSettings {
                dir: dir.into(),
                mode: mode.unwrap_or(TlsMode::Require),
                configured: true,
                trust_loopback: true,
            }),
            (None, None) => data_dir.map_or(Ok(None), TlsSettings::load_persisted)?,
        };
        if matches!(plane, DataPlaneMode::Tls | DataPlaneMode::Integrity) && tls.is_none() {
            return Err(format!("`{DATA_PLANE}` set to tls or integrity requires `{TLS_CERTIFICATES}`"));
        }
        let trust_loopback = self.trust_loopback.unwrap_or(true);
        if !trust_loopback && tls.is_none() {
            return Err(format!(
                "`{TRUST_LOOPBACK}` cannot be false without `{TLS_CERTIFICATES}`: the cluster's processes could not authenticate"
            ));
        }
        Ok((tls.map(|tls| TlsSettings { trust_loopback, ..tls }), plane))
    }
}

/// The resolved TLS settings of a process.
#[derive(Debug)]
pub struct TlsSettings {
    /// The directory with this process's TLS certificate, key and CAs.
    pub dir: PathBuf,
    /// Whether this process merely accepts TLS, also uses it, or requires it.
    pub mode: TlsMode,
    /// Whether the configuration names the certificates; otherwise they came from a TLS migration.
    pub configured: bool,
    /// Whether root and this process's user need no credentials on loopback. If false, certificates are needed inside
    /// the host too.
    pub trust_loopback: bool,
}

/// Creates the TLS context of a process of a `kind` such as `sdc`, with the certificates of `settings`, if any.
///
/// # Errors
/// When a file is missing or invalid.
pub fn tls_context(
    kind: &str,
    settings: Option<&TlsSettings>,
    data_plane: DataPlaneMode,
) -> Result<TlsContext, TlsError> {
    let context = TlsContext::new(data_plane, settings.is_none_or(|tls| tls.trust_loopback));
    if let Some(tls) = settings {
        Certificates::at(tls.dir.clone()).install_into(&context, Some(tls.mode), !tls.configured && kind == "mgmt")?;
    }
    Ok(context)
}

impl TlsSettings {
    /// Loads the settings persisted by a TLS migration (`pflex cluster secure`), if any.
    fn load_persisted(data_dir: &Path) -> Result<Option<Self>, String> {
        let certificates = Certificates::in_data_dir(data_dir);
        let tls = |mode| Self { dir: certificates.dir().to_owned(), mode, configured: false, trust_loopback: true };
        Ok(certificates.load_mode()?.map(tls))
    }
}
