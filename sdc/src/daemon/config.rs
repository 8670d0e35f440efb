//! The configuration of an SDC: as written in its file, and as checked.

use std::path::PathBuf;
use std::time::Duration;

use pflex_common::busy_poll::{BUSY_POLL_US, MAX_BUSY_POLL_US};
use pflex_common::net::{Endpoint, Port, PortConfig, resolve_ports};
use pflex_common::registration::{is_legal_name, quoted};
use serde::{Deserialize, Serialize};

use crate::nbd::server::DEFAULT_MAX_CONNECTIONS;

/// The SDC's configuration file before validation. Only `mdm` and `data_dir` are required.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct ConfigFile {
    /// The name under which this client registers with the MDM.
    #[serde(default = "default_name")]
    pub name: String,
    /// The addresses of the MDMs, as host:port.
    pub mdm: Vec<Endpoint>,
    /// The directory in which this client keeps its identity and state.
    pub data_dir: PathBuf,
    /// The TCP address at which the SDC serves NBD clients.
    #[serde(default = "default_nbd")]
    pub nbd: Endpoint,
    /// The path of a unix socket for NBD clients; none by default.
    #[serde(default)]
    pub nbd_socket: Option<PathBuf>,
    /// TLS on the NBD TCP port; none by default, and then anybody who reaches the port is served in plain text.
    #[serde(default)]
    pub nbd_tls: Option<NbdTls>,
    /// Whether the TCP port may listen beyond the loopback only with `nbd_tls`. Joining writes it. It is off where a
    /// configuration does not mention it, because those of earlier releases must go on working.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub nbd_require_tls: bool,
    /// A file with the keys of the clients, which wrap the keys of encrypted volumes. Without it those are not served.
    #[serde(default)]
    pub volume_key_file: Option<PathBuf>,
    /// Whether the NBD TCP port serves only root and this process's user, on this host.
    #[serde(default)]
    pub nbd_own_user_only: bool,
    /// The most established NBD connections, 4,096 by default. Attached devices do not count. Not written unless it is
    /// set, because earlier releases refuse the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nbd_max_connections: Option<usize>,
    /// The SDC's control-plane address, at which the MDMs reach it.
    #[serde(default = "default_control")]
    pub control: Endpoint,
    /// The SDC's management-plane address, for operators and monitoring.
    #[serde(default = "default_management")]
    pub management: Endpoint,
    /// The SDC's NBD listen address, if different from the advertised one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listen_nbd: Option<Endpoint>,
    /// The SDC's control-plane listen address, if different from the advertised one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listen_control: Option<Endpoint>,
    /// The SDC's management-plane listen address, if different from the advertised one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listen_management: Option<Endpoint>,
    /// An IO that could not be done in this many seconds fails with EIO.
    #[serde(default = "default_io_deadline_s")]
    pub io_deadline_s: u64,
    /// Seconds that a write to a full pool waits for free space before failing with ENOSPC; 0 fails at once.
    #[serde(default = "default_full_wait_s")]
    pub full_wait_s: u64,
    /// The number of the SDC's block IO threads; 0 means half of the processors, 4 at most.
    #[serde(default)]
    pub data_threads: usize,
    /// Microseconds that an IO thread busy-polls for a client's next request before sleeping. 0 disables polling, which
    /// saves CPU time but costs a wake-up per request at queue depth 1.
    #[serde(default = "default_busy_poll_us")]
    pub busy_poll_us: u64,
}

/// TLS for NBD, mandatory for TCP clients (FORCEDTLS in the NBD specification).
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct NbdTls {
    /// The directory with the NBD server's TLS files: `ca-cert.pem`, `server-cert.pem` and `server-key.pem`.
    pub certificates: PathBuf,
    /// Whether clients must present a certificate signed by the CA. If not, clients are unauthenticated.
    #[serde(default = "default_verify_clients")]
    pub verify_clients: bool,
}

const fn default_verify_clients() -> bool {
    true
}

fn default_name() -> String {
    "sdc1".to_owned()
}

fn default_control() -> Endpoint {
    Endpoint::new("127.0.0.1", 8003)
}

fn default_management() -> Endpoint {
    Endpoint::new("127.0.0.1", 8004)
}

fn default_nbd() -> Endpoint {
    Endpoint::new("127.0.0.1", 8005)
}

const fn default_full_wait_s() -> u64 {
    60
}

const fn default_io_deadline_s() -> u64 {
    120
}

const fn default_busy_poll_us() -> u64 {
    BUSY_POLL_US
}

/// Upper limit of the SDC's block IO threads when `data_threads` is not configured.
const MAX_DEFAULT_THREADS: usize = 16;
/// The most block IO threads that the SDC's `data_threads` setting may ask for.
const MAX_THREADS: usize = 64;
/// The highest `nbd_max_connections`. Each connection may hold 1 MiB outside the shared memory budget.
const MAX_NBD_CONNECTIONS: usize = 65_536;
/// The longest path of a unix socket on Linux.
const MAX_SOCKET_PATH: usize = 107;

/// The validated SDC configuration.
#[derive(Clone, Debug)]
pub struct SdcConfig {
    /// The name under which this client registers with the MDM.
    pub name: String,
    /// The addresses of the MDMs that the SDC registers with; at least one.
    pub mdm: Vec<Endpoint>,
    /// The directory in which this client keeps its identity and state.
    pub data_dir: PathBuf,
    /// The TCP port for NBD clients.
    pub nbd: Port,
    /// The path of the unix socket for NBD clients, if any.
    pub nbd_socket: Option<PathBuf>,
    /// The TLS settings of the SDC's NBD TCP port; `None` serves plain text.
    pub nbd_tls: Option<NbdTls>,
    /// The SDC's file of wrapping keys, which decrypt the data keys of encrypted volumes.
    pub volume_key_file: Option<PathBuf>,
    /// Whether the NBD TCP port serves only the user who runs this process, and root.
    pub nbd_own_user_only: bool,
    /// The most established NBD connections.
    pub nbd_max_connections: usize,
    /// The SDC's control-plane port, at which the MDMs reach it.
    pub control: Port,
    /// The SDC's management-plane port, for operators and monitoring.
    pub management: Port,
    /// How long an IO is retried before it fails with EIO.
    pub io_deadline: Duration,
    /// How long a write to a full pool waits for free space.
    pub full_wait: Duration,
    /// The number of the SDC's block IO threads; at least one.
    pub data_threads: usize,
    /// How long the SDC busy-polls for an NBD client's next request before it sleeps.
    pub busy_poll: Duration,
}

/// Why the SDC's configuration file is invalid.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The SDC's configuration lists no MDM address.
    #[error("`mdm` is empty; give at least one HOST:PORT")]
    NoMdm,
    /// The client name in the SDC's configuration is empty, too long or has a forbidden character.
    #[error("`name` is {}; use 1 to 63 letters, digits, `-`, `_` or `.`, the first a letter or digit", quoted(.0))]
    Name(String),
    /// The SDC's configuration sets the IO deadline (`io_deadline_s`) to zero.
    #[error("`io_deadline_s` is 0; give at least 1")]
    NoDeadline,
    /// The SDC's configuration asks for too many block IO threads (`data_threads`).
    #[error("`data_threads` is {0}; the maximum is {MAX_THREADS}")]
    Threads(usize),
    /// The SDC's configuration sets the busy-polling time (`busy_poll_us`) above the maximum.
    #[error("`busy_poll_us` is {0}; the maximum is {MAX_BUSY_POLL_US}")]
    BusyPoll(u64),
    /// The SDC's limit on NBD connections (`nbd_max_connections`) is zero or above the maximum.
    #[error("`nbd_max_connections` is {0}; give 1 to {MAX_NBD_CONNECTIONS}")]
    Connections(usize),
    /// The SDC's configured NBD socket path (`nbd_socket`) is too long for a unix socket.
    #[error("`nbd_socket` is {0} bytes long; the maximum for a unix socket path is {MAX_SOCKET_PATH}")]
    SocketPath(usize),
    /// NBD would be exposed to other hosts without TLS, although `nbd_require_tls` is set.
    #[error(
        "`nbd_tls` is missing, and other hosts reach NBD at {0}; set it, or set `nbd_require_tls = false` on a network that you trust"
    )]
    NbdInPlainText(Endpoint),
}

impl ConfigFile {
    /// Adapts the configuration for an embedded SDC: no NBD, and ephemeral ports in place of the defaults, which are
    /// left to the host's daemon.
    #[must_use]
    pub fn embedded(mut self) -> Self {
        let ports = [&mut self.control, &mut self.management].into_iter();
        for port in ports.chain(&mut self.listen_control).chain(&mut self.listen_management) {
            if [default_control().port(), default_management().port()].contains(&port.port()) {
                *port = Endpoint::new(port.host(), 0);
            }
        }
        Self { nbd: default_nbd(), listen_nbd: None, nbd_socket: None, nbd_tls: None, ..self }
    }

    /// Validates the configuration.
    ///
    /// # Errors
    /// See [`ConfigError`].
    pub fn validate(self) -> Result<SdcConfig, ConfigError> {
        if self.mdm.is_empty() {
            return Err(ConfigError::NoMdm);
        }
        if !is_legal_name(&self.name) {
            return Err(ConfigError::Name(self.name));
        }
        if self.io_deadline_s == 0 {
            return Err(ConfigError::NoDeadline);
        }
        if self.data_threads > MAX_THREADS {
            return Err(ConfigError::Threads(self.data_threads));
        }
        if self.busy_poll_us > MAX_BUSY_POLL_US {
            return Err(ConfigError::BusyPoll(self.busy_poll_us));
        }
        let nbd_max_connections = self.nbd_max_connections.unwrap_or(DEFAULT_MAX_CONNECTIONS);
        if !(1..=MAX_NBD_CONNECTIONS).contains(&nbd_max_connections) {
            return Err(ConfigError::Connections(nbd_max_connections));
        }
        let path_length = self.nbd_socket.as_ref().map_or(0, |path| path.as_os_str().len());
        if path_length > MAX_SOCKET_PATH {
            return Err(ConfigError::SocketPath(path_length));
        }
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let default_threads = (processors / 2).clamp(1, MAX_DEFAULT_THREADS);
        let [nbd, control, management] = resolve_ports([
            PortConfig { advertised: self.nbd, listen: self.listen_nbd },
            PortConfig { advertised: self.control, listen: self.listen_control },
            PortConfig { advertised: self.management, listen: self.listen_management },
        ]);
        let config = SdcConfig {
            name: self.name,
            mdm: self.mdm,
            data_dir: self.data_dir,
            nbd,
            nbd_socket: self.nbd_socket,
            nbd_tls: self.nbd_tls,
            nbd_own_user_only: self.nbd_own_user_only,
            nbd_max_connections,
            volume_key_file: self.volume_key_file,
            control,
            management,
            io_deadline: Duration::from_secs(self.io_deadline_s),
            full_wait: Duration::from_secs(self.full_wait_s),
            data_threads: if self.data_threads == 0 { default_threads } else { self.data_threads },
            busy_poll: Duration::from_micros(self.busy_poll_us),
        };
        if self.nbd_require_tls && config.serves_other_hosts_in_plain_text() {
            return Err(ConfigError::NbdInPlainText(config.nbd.listen));
        }
        Ok(config)
    }
}

impl SdcConfig {
    pub(super) fn serves_other_hosts_in_plain_text(&self) -> bool {
        self.nbd_tls.is_none()
            && !self.nbd_own_user_only
            && (self.nbd.listen.is_wildcard() || !self.nbd.listen.is_local())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(json: serde_json::Value) -> ConfigFile {
        serde_json::from_value(json).unwrap()
    }

    #[test]
    fn a_list_of_mdms_and_a_directory_are_enough() {
        let config = file(serde_json::json!({"mdm": ["127.0.0.1:8001"], "data_dir": "/tmp/x"})).validate().unwrap();
        assert_eq!(
            (config.name.as_str(), config.nbd.advertised.port(), config.io_deadline.as_secs()),
            ("sdc1", 8005, 120)
        );
        assert!(config.data_threads >= 1);
    }

    #[test]
    fn other_hosts_get_nbd_only_with_tls_where_that_is_required() {
        let is_valid = |listen: &str, required: bool, tls: serde_json::Value| {
            let json = serde_json::json!({
                "mdm": ["h:1"], "data_dir": "x", "listen_nbd": listen, "nbd_require_tls": required, "nbd_tls": tls,
            });
            file(json).validate().is_ok()
        };
        for listen in ["0.0.0.0:8005", "[::]:8005", "192.0.2.1:8005"] {
            assert!(!is_valid(listen, true, serde_json::Value::Null), "{listen}");
            assert!(is_valid(listen, true, serde_json::json!({"certificates": "x"})), "{listen}");
            assert!(is_valid(listen, false, serde_json::Value::Null), "{listen}");
        }
        assert!(is_valid("127.0.0.1:8005", true, serde_json::Value::Null));
    }

    #[test]
    fn errors_name_the_invalid_key() {
        let wrong = |json| file(json).validate().unwrap_err().to_string();
        assert!(wrong(serde_json::json!({"mdm": [], "data_dir": "x"})).contains("`mdm` is empty"));
        assert!(wrong(serde_json::json!({"mdm": ["h:1"], "data_dir": "x", "name": "a b"})).contains("\"a b\""));
        assert!(
            wrong(serde_json::json!({"mdm": ["h:1"], "data_dir": "x", "io_deadline_s": 0})).contains("io_deadline_s")
        );
        for limit in [0, MAX_NBD_CONNECTIONS + 1] {
            let json = serde_json::json!({"mdm": ["h:1"], "data_dir": "x", "nbd_max_connections": limit});
            assert!(wrong(json).contains("nbd_max_connections"));
        }
        let unknown = serde_json::json!({"mdm": ["h:1"], "data_dir": "x", "nbdd": "h:1"});
        assert!(serde_json::from_value::<ConfigFile>(unknown).unwrap_err().to_string().contains("nbdd"));
    }
}
