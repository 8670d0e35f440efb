//! `pflex mdm|sds|sdc|mgmt --join TOKEN@HOST:PORT`: enrols a new daemon in a cluster with only a join token.
//!
//! The daemon generates its key, presents the token to an MDM certified by the CA that the token names, and writes its
//! certificates and an ordinary configuration file to its data directory. Later starts use `--config` or the same
//! command line: the token is ignored once the configuration exists.

use std::{
    fmt, fs,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    str::FromStr,
    time::Duration,
};

use pflex_common::{
    certificate::ProcessRole,
    durable_file,
    mdm::{CallTimeouts, MdmClient, MdmError},
    net::{Endpoint, TlsContext},
};
use pflex_proto::{
    auth::join_token::{Fingerprint, JoinToken},
    ids::{ClusterId, StoreUuid},
    pb::{ComponentKind, JoinReply, JoinRequest},
    rpc,
};
use rcgen::KeyPair;
use toml::{Table, Value};
use uuid::Uuid;

use super::{Certificates, DaemonArgs, set_certificate_dir};
use crate::{
    contexts_and_cluster_selection::parse_members,
    error::{Exit, Failure},
    units::parse_size,
};

/// Timeout of a new daemon's request to join the cluster; covers a Raft election and a slow link.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The default MDM ports.
pub(crate) const MDM_API_PORT: u16 = 8_001;
pub(crate) const MDM_RAFT_PORT: u16 = 8_002;

/// The single-use token with which a new daemon joins a cluster, and the MDMs to present it to.
#[derive(Clone, Debug)]
pub(crate) struct JoinTarget {
    token: JoinToken,
    mdm: Vec<Endpoint>,
}

impl FromStr for JoinTarget {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (token, mdm) =
            text.split_once('@').ok_or("expected TOKEN@HOST:PORT, as printed by `pflex cluster join-token create`")?;
        let token = token
            .trim()
            .parse()
            .map_err(|error: pflex_proto::auth::join_token::ParseJoinTokenError| error.to_string())?;
        Ok(Self { token, mdm: parse_members(mdm, "after the token").map_err(|failure| failure.to_string())? })
    }
}

/// Flags for joining a cluster. Other settings have defaults, or are given with `--set`.
#[derive(clap::Args, Clone, Debug, Default)]
#[command(next_help_heading = "Joining a cluster")]
pub(crate) struct JoinArgs {
    /// Join with a token from `pflex cluster join-token create`, then run. Later starts need no token.
    #[arg(long, value_name = "TOKEN@HOST:PORT", group = "source", requires = "data_dir")]
    join: Option<String>,
    /// Directory for the daemon's identity, certificates and configuration.
    #[arg(long, value_name = "DIR", requires = "join")]
    data_dir: Option<PathBuf>,
    /// Address at which other hosts reach this one [default: the local address used to reach the MDM].
    #[arg(long, value_name = "HOST", requires = "join")]
    address: Option<String>,
    /// Set from the flag that only an MDM has.
    #[arg(skip)]
    pub(super) spare: bool,
}

/// Join flags that apply only to a storage server.
#[derive(clap::Args, Clone, Debug, Default)]
#[command(next_help_heading = "Joining a cluster")]
pub(crate) struct DeviceArgs {
    /// A storage device: a blank raw disk, or a file, which is created if missing. Repeat for each device.
    #[arg(long, value_name = "PATH", requires = "join")]
    device: Vec<PathBuf>,
    /// Size of newly created device files, like 100GiB.
    #[arg(long, value_name = "SIZE", requires = "device", value_parser = parse_size)]
    device_size: Option<u64>,
}

/// Joins the cluster if requested and not done yet. Returns the arguments to run with, which then name the generated
/// configuration.
pub(super) fn join_if_needed(
    part: ProcessRole,
    args: DaemonArgs,
    join: &JoinArgs,
    devices: &DeviceArgs,
) -> Result<DaemonArgs, Failure> {
    let (Some(invitation), Some(dir)) = (&join.join, &join.data_dir) else { return Ok(args) };
    let dir = std::path::absolute(dir).map_err(|error| Failure::io(format!("find {}", dir.display()), error))?;
    let path = dir.join(format!("{part}.toml"));
    if !path.exists() {
        // Validate the flags before the single-use join token is spent.
        if part == ProcessRole::Sds && devices.device.is_empty() {
            let why = "a storage server needs at least one device to join";
            return Err(Failure::new(Exit::Usage, why).remedy("give --device PATH"));
        }
        let invitation = crate::read_text_file::secret(invitation)?.parse::<JoinTarget>();
        let invitation = invitation.map_err(|why| Failure::new(Exit::Usage, format!("--join: {why}")))?;
        let joining = Enrollment { part, dir: &dir, target: &invitation };
        let (reply, certificates) = joining.join(join.address.as_deref())?;
        let host = match &join.address {
            Some(host) if host.parse::<std::net::Ipv6Addr>().is_ok() => format!("[{host}]"),
            Some(host) => host.clone(),
            None => joining.own_address()?,
        };
        let mut table = joining.configuration(&reply, &host, devices)?;
        if let Some(Value::Table(section)) = table.get_mut("join").filter(|_| join.spare) {
            section.insert("spare".into(), Value::Boolean(true));
        }
        set_certificate_dir(&mut table, &certificates);
        let text = format!("# Written when this {part} joined its cluster.\n{table}");
        durable_file::replace_private(&path, text.as_bytes())
            .map_err(|error| Failure::io(&error, error.io().kind().into()))?;
        eprintln!("joined as {}; its configuration is {}", reply.name, path.display());
        if reply.waits_for_approval {
            eprintln!("the client cannot use volumes until you run `pflex sdc approve {}`", reply.name);
        }
    }
    Ok(DaemonArgs { config: Some(path), ..args })
}

struct Enrollment<'a> {
    part: ProcessRole,
    dir: &'a Path,
    target: &'a JoinTarget,
}

impl Enrollment<'_> {
    /// Sends the join request to an MDM. A retry reuses the private key of the interrupted run, for which the join
    /// token remains valid.
    fn join(&self, address: Option<&str>) -> Result<(JoinReply, Certificates), Failure> {
        make_private(self.dir)?;
        let certificates = Certificates::in_data_dir(self.dir);
        let key = certificates.load_or_create_key()?;
        if let Some(host) = address {
            certificates.save_host(host)?;
        }
        let store = (self.part == ProcessRole::Mdm).then(|| store_uuid_from_key(&key));
        let request = JoinRequest {
            token: self.target.token.secret.to_string(),
            kind: kind(self.part).into(),
            name: String::new(),
            public_key: key.public_key_raw().to_vec(),
            store: store.map(|store| store.as_bytes().to_vec()).unwrap_or_default(),
            hosts: certificates.hosts(),
        };
        let tls = TlsContext::plaintext();
        tls.pin_ca(self.target.token.ca_fingerprint);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| Failure::io("start the runtime", error))?;
        let reply = runtime.block_on(async {
            let client = MdmClient::new(self.part.as_str(), self.target.mdm.clone(), &tls);
            let join = client.call(CallTimeouts::within(JOIN_TIMEOUT), rpc::Joining::join, &request);
            join.await.map_err(|error| join_failure(self.part, &error))
        })?;
        certificates.write(&reply.certificates.clone().unwrap_or_default())?;
        Ok((reply, certificates))
    }

    /// Returns the local address of a TCP connection to an MDM. No data is sent.
    fn own_address(&self) -> Result<String, Failure> {
        let probe = |mdm: &Endpoint| {
            let socket = std::net::TcpStream::connect(mdm.to_string())?;
            socket.local_addr()
        };
        let found = self.target.mdm.iter().find_map(|mdm| probe(mdm).ok());
        let unknown = || {
            Failure::new(Exit::Usage, "cannot determine the address at which other hosts reach this one")
                .remedy("give --address")
        };
        Ok(match found.ok_or_else(unknown)?.ip() {
            std::net::IpAddr::V4(ip) => ip.to_string(),
            std::net::IpAddr::V6(ip) => format!("[{ip}]"),
        })
    }

    fn configuration(&self, reply: &JoinReply, host: &str, devices: &DeviceArgs) -> Result<Table, Failure> {
        let at = |port: u16| Value::String(format!("{host}:{port}"));
        let mdm = Value::Array(reply.mdm.iter().cloned().map(Value::String).collect());
        let mut table = Table::new();
        table.insert("data_dir".into(), text(self.dir.display()));
        match self.part {
            ProcessRole::Mdm => {
                let cluster = ClusterId::from_slice(&reply.cluster_id).map_err(|error| {
                    Failure::new(
                        Exit::Failed,
                        format!("join the cluster: the MDM replied with an invalid cluster id: {error}"),
                    )
                })?;
                let id = i64::try_from(reply.id).unwrap_or(i64::MAX);
                table.insert("cluster".into(), text(cluster));
                table.insert("id".into(), Value::Integer(id));
                let key = Certificates::in_data_dir(self.dir).load_or_create_key()?;
                let join = [
                    ("api", at(MDM_API_PORT)),
                    ("raft", at(MDM_RAFT_PORT)),
                    ("mdm", mdm),
                    ("store", text(store_uuid_from_key(&key))),
                ];
                let join = join.into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
                table.insert("join".into(), Value::Table(join));
            }
            ProcessRole::Sds => {
                table.insert("name".into(), text(&reply.name));
                table.insert("mdm".into(), mdm);
                for (plane, port) in [("data", 9_700), ("control", 9_100), ("management", 9_200)] {
                    table.insert(plane.into(), at(port));
                }
                table.insert("device".into(), Value::Array(devices.to_config()?));
            }
            // A web console that has just joined listens on loopback until configured otherwise.
            ProcessRole::Mgmt => {
                table.insert("name".into(), text(&reply.name));
                table.insert("mdm".into(), mdm);
            }
            ProcessRole::Sdc => {
                table.insert("name".into(), text(&reply.name));
                table.insert("mdm".into(), mdm);
                table.insert("nbd_require_tls".into(), Value::Boolean(true));
                for (plane, port) in [("control", 8_003), ("management", 8_004)] {
                    table.insert(plane.into(), at(port));
                }
            }
        }
        Ok(table)
    }
}

impl DeviceArgs {
    fn to_config(&self) -> Result<Vec<Value>, Failure> {
        let one = |path: &PathBuf| {
            let path =
                std::path::absolute(path).map_err(|error| Failure::io(format!("find {}", path.display()), error))?;
            let mut device = Table::new();
            device.insert("path".into(), text(path.display()));
            // Formatting is safe: the operator named this device, and one that holds any data is not formatted.
            device.insert("format_if_blank".into(), Value::Boolean(true));
            if let Some(size) = self.device_size {
                device.insert("size_bytes".into(), Value::Integer(i64::try_from(size).unwrap_or(i64::MAX)));
            }
            Ok(Value::Table(device))
        };
        self.device.iter().map(one).collect()
    }
}

/// Derives an MDM's store UUID from its TLS key, so that a retried join requests the same UUID.
fn store_uuid_from_key(key: &KeyPair) -> StoreUuid {
    let hash = Fingerprint::of(key.public_key_raw()).to_string();
    StoreUuid(Uuid::try_parse(&hash).expect("16 bytes in hexadecimal are a uuid"))
}

fn text(value: impl fmt::Display) -> Value {
    Value::String(value.to_string())
}

/// Creates a directory that only its owner can access.
pub(crate) fn make_private(dir: &Path) -> Result<(), Failure> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|error| Failure::io(format!("create {}", dir.display()), error))
}

fn join_failure(part: ProcessRole, error: &MdmError) -> Failure {
    let what = format!("join as {part}: {error}");
    match error {
        MdmError::Refused(status) => Failure::status(format!("join as {part}"), (**status).clone()),
        MdmError::NoLeader { .. } if error.certificate_problem().is_some() => Failure::new(Exit::Unreachable, what),
        // The error of the last attempt to reach an MDM is more informative than "no leader".
        MdmError::NoLeader { last: Some(last), .. } => {
            Failure::new(Exit::Unreachable, format!("{what}: {}", last.message()))
        }
        MdmError::NoLeader { last: None, .. } | MdmError::Unknown { .. } => Failure::new(Exit::Unreachable, what),
    }
}

const fn kind(part: ProcessRole) -> ComponentKind {
    match part {
        ProcessRole::Mdm => ComponentKind::Mdm,
        ProcessRole::Sds => ComponentKind::Sds,
        ProcessRole::Sdc => ComponentKind::Sdc,
        ProcessRole::Mgmt => ComponentKind::Mgmt,
    }
}
