//! The web console's configuration, both as read from its file and validated.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use pflex_common::{
    net::Endpoint,
    registration::{is_legal_name, quoted},
};
use serde::{Deserialize, Serialize};

/// The console's configuration file. Only `mdm` and `data_dir` have no default.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct ConfigFile {
    /// The console's name in cluster events.
    #[serde(default = "default_name")]
    pub name: String,
    /// The MDMs that the web console contacts first, as host:port; it discovers the others.
    pub mdm: Vec<Endpoint>,
    /// The directory of the console's database, `mgmt.db`.
    pub data_dir: PathBuf,
    /// The address on which the console accepts browsers and API clients.
    #[serde(default = "default_listen")]
    pub listen: Endpoint,
    /// The IP address of a TLS-terminating reverse proxy. `X-Forwarded-For` is trusted only from this address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_proxy: Option<String>,
    /// Idle time after which a user's console session expires.
    #[serde(default = "default_idle_s")]
    pub idle_timeout_s: u64,
    /// A file with an API key for the console's own polling. Not needed if the cluster requires no authentication.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_file: Option<PathBuf>,
    /// The version that the console's PowerFlex-compatible REST API reports. If not set: 3.6, or 4.5 while the host
    /// policy is on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub powerflex_version: Option<String>,
}

fn default_name() -> String {
    "mgmt1".to_owned()
}

fn default_listen() -> Endpoint {
    Endpoint::new("127.0.0.1", 5000)
}

const fn default_idle_s() -> u64 {
    30 * 60
}

/// Allowed idle timeouts of a console session. With a shorter one, a session would expire while its user reads a page.
const IDLE_TIMEOUT_RANGE_S: std::ops::RangeInclusive<u64> = 60..=7 * 24 * 3_600;

/// The console's validated configuration.
#[derive(Clone, Debug)]
pub struct MgmtConfig {
    pub(crate) name: String,
    pub(crate) mdm: Vec<Endpoint>,
    pub(crate) data_dir: PathBuf,
    pub(crate) listen: Endpoint,
    pub(crate) tls_proxy: Option<IpAddr>,
    pub(crate) idle_timeout: Duration,
    pub(crate) key_file: Option<PathBuf>,
    pub(crate) powerflex_version: Option<String>,
}

/// An invalid setting in the web console's configuration file; the message names it and the fix.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The web console's configuration file lists no MDM to connect to.
    #[error("`mdm` is empty; give at least one HOST:PORT")]
    NoMdm,
    /// The name in the web console's configuration file is invalid.
    #[error("`name` is {}; use 1 to 63 letters, digits, `-`, `_` or `.`, the first a letter or digit", quoted(.0))]
    Name(String),
    /// The session idle timeout in the web console's configuration file is out of range.
    #[error("`idle_timeout_s` is {0}; give {least} to {most} seconds", least = IDLE_TIMEOUT_RANGE_S.start(), most = IDLE_TIMEOUT_RANGE_S.end())]
    IdleTimeout(u64),
    /// `tls_proxy` in the web console's configuration file is not a specific IP address.
    #[error("`tls_proxy` is {}; give the IP address from which the proxy connects, like 127.0.0.1", quoted(.0))]
    TlsProxy(String),
    /// `powerflex_version` is one with which PowerFlex clients would refuse to work, or would use another API.
    #[error("`powerflex_version` is {}; give 3.5 to 4.9, like \"3.6\" or \"4.5\"", quoted(.0))]
    PowerflexVersion(String),
}

impl ConfigFile {
    /// Validates the configuration.
    ///
    /// # Errors
    /// See [`ConfigError`].
    pub fn validate(self) -> Result<MgmtConfig, ConfigError> {
        if self.mdm.is_empty() {
            return Err(ConfigError::NoMdm);
        }
        if !is_legal_name(&self.name) {
            return Err(ConfigError::Name(self.name));
        }
        if !IDLE_TIMEOUT_RANGE_S.contains(&self.idle_timeout_s) {
            return Err(ConfigError::IdleTimeout(self.idle_timeout_s));
        }
        let address = |text: String| match text.parse::<IpAddr>() {
            Ok(address) if !address.is_unspecified() => Ok(address.to_canonical()),
            Ok(_) | Err(_) => Err(ConfigError::TlsProxy(text)),
        };
        let tls_proxy = self.tls_proxy.map(address).transpose()?;
        if let Some(version) = &self.powerflex_version
            && !matches!(version.as_bytes(), [b'3', b'.', b'5'..=b'9'] | [b'4', b'.', b'0'..=b'9'])
        {
            return Err(ConfigError::PowerflexVersion(version.clone()));
        }
        Ok(MgmtConfig {
            name: self.name,
            mdm: self.mdm,
            data_dir: self.data_dir,
            listen: self.listen,
            tls_proxy,
            idle_timeout: Duration::from_secs(self.idle_timeout_s),
            key_file: self.key_file,
            powerflex_version: self.powerflex_version,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file() -> ConfigFile {
        ConfigFile {
            name: "mgmt1".into(),
            mdm: vec![Endpoint::new("127.0.0.1", 8001)],
            data_dir: "/tmp/x".into(),
            listen: default_listen(),
            tls_proxy: None,
            idle_timeout_s: default_idle_s(),
            key_file: None,
            powerflex_version: None,
        }
    }

    #[test]
    fn each_mistake_is_named() {
        assert!(file().validate().is_ok());
        assert!(matches!(ConfigFile { mdm: vec![], ..file() }.validate(), Err(ConfigError::NoMdm)));
        assert!(matches!(ConfigFile { name: "a b".into(), ..file() }.validate(), Err(ConfigError::Name(_))));
        assert!(matches!(ConfigFile { idle_timeout_s: 0, ..file() }.validate(), Err(ConfigError::IdleTimeout(0))));
        let reports =
            |version: &str| ConfigFile { powerflex_version: Some(version.into()), ..file() }.validate().is_ok();
        assert_eq!(["4.5", "5.0", "3.6.1", ""].map(reports), [true, false, false, false]);
        let behind = |proxy: &str| ConfigFile { tls_proxy: Some(proxy.into()), ..file() }.validate();
        for wrong in ["", "proxy.example.org", "127.0.0.1:443", "0.0.0.0", "::"] {
            assert!(matches!(behind(wrong), Err(ConfigError::TlsProxy(_))), "{wrong}");
        }
        assert_eq!(behind("::ffff:10.0.0.9").unwrap().tls_proxy, Some([10, 0, 0, 9].into()));
    }
}
