//! `pflex mdm|sds|sdc|mgmt --join TOKEN@HOST:PORT`: enrols a new daemon in a cluster with only a join token.
//!
//! The daemon generates its key, presents the token to an MDM certified by the CA that the token names, and writes its
//! certificates and an ordinary configuration file to its data directory. Later starts use `--config` or the same
//! command line: once the configuration exists, the token is ignored and a flag that differs gets a warning.

use std::{
    fmt, fs,
    net::{IpAddr, TcpStream, ToSocketAddrs as _},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    str::FromStr,
    time::Duration,
};

use pflex_common::{
    durable_file,
    mdm::{CallTimeouts, MdmClient, MdmError},
    net::{Endpoint, TlsContext},
};
use pflex_proto::{
    auth::join_token::{Fingerprint, JoinToken},
    ids::{ClusterId, StoreUuid},
    pb::{JoinReply, JoinRequest},
    rpc,
};
use prost::Message;
use rcgen::KeyPair;
use toml::{Table, Value};
use uuid::Uuid;

use super::{
    Certificates, DaemonArgs, DiskCatalog, Role,
    join_flags::{self, JoinFlags},
    set_certificate_dir,
};
use crate::{
    base::{
        error::{Exit, Failure},
        units::{parse_host, parse_size},
    },
    connection::contexts::parse_members,
};

/// Timeout of a new daemon's request to join the cluster; covers a Raft election and a slow link.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Covers two lost SYNs.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The single-use token with which a new daemon joins a cluster, and the MDMs to present it to.
#[derive(Clone, Debug)]
pub(crate) struct JoinTarget {
    pub(crate) token: JoinToken,
    pub(crate) mdm: Vec<Endpoint>,
}

impl JoinTarget {
    pub(crate) fn secret(&self) -> String {
        self.token.secret.to_string()
    }

    /// Calls the leader, if the CA that the token names has certified it. `what` names the operation in an error.
    pub(crate) fn call<In: Message, Out: Message + Default>(
        &self,
        what: &str,
        timeouts: CallTimeouts,
        method: rpc::Method<In, Out>,
        request: &In,
    ) -> Result<Out, Failure> {
        let tls = TlsContext::plaintext();
        tls.pin_ca(self.token.ca_fingerprint);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.map_err(|error| Failure::io("start the runtime", error))?.block_on(async {
            let client = MdmClient::new("joining", self.mdm.clone(), &tls);
            client.call(timeouts, method, request).await.map_err(|error| join_failure(what, &error))
        })
    }

    /// Returns the local address of a TCP connection to an MDM. No data is sent.
    pub(crate) fn own_address(&self) -> Result<String, Failure> {
        let mut addresses = self.mdm.iter().filter_map(|mdm| mdm.to_string().to_socket_addrs().ok()).flatten();
        let found = addresses.find_map(|mdm| TcpStream::connect_timeout(&mdm, CONNECT_TIMEOUT).ok()?.local_addr().ok());
        let unknown = || {
            let mdm = Vec::from_iter(self.mdm.iter().map(ToString::to_string)).join(", ");
            Failure::new(Exit::Unreachable, format!("cannot connect to an MDM at {mdm}"))
                .remedy("check that it runs, and that the network and the firewalls let this host reach it")
        };
        Ok(match found.ok_or_else(unknown)?.ip() {
            IpAddr::V4(ip) => ip.to_string(),
            IpAddr::V6(ip) => format!("[{ip}]"),
        })
    }
}

impl FromStr for JoinTarget {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // Mail programs and narrow terminals break the line, and a quotation puts `>` before each part.
        let text: String = text.chars().filter(|c| !c.is_whitespace() && *c != '>').collect();
        let (token, mdm) =
            text.split_once('@').ok_or("expected TOKEN@HOST:PORT, as printed by `pflex cluster join-token create`")?;
        let token =
            token.parse().map_err(|error: pflex_proto::auth::join_token::ParseJoinTokenError| error.to_string())?;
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
    #[arg(long, value_name = "HOST", requires = "join", value_parser = parse_host)]
    address: Option<String>,
    /// For `pflex setup`: the name that a server or client asks for.
    #[arg(long, hide = true, requires = "join")]
    name: Option<String>,
    /// For `pflex setup`: where a console listens.
    #[arg(long, hide = true, requires = "join")]
    console: Option<Endpoint>,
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
    part: Role,
    args: DaemonArgs,
    join: &JoinArgs,
    devices: &DeviceArgs,
) -> Result<DaemonArgs, Failure> {
    let (Some(invitation), Some(dir)) = (&join.join, &join.data_dir) else { return Ok(args) };
    let dir = std::path::absolute(dir).map_err(|error| Failure::io(format!("find {}", dir.display()), error))?;
    let path = dir.join(format!("{part}.toml"));
    if path.exists() {
        // Not an error: a service repeats its first command line, also after the operator has edited the file.
        let flags = JoinFlags {
            address: join.address.as_deref(),
            name: join.name.as_deref(),
            console: join.console.as_ref(),
            devices: &devices.device,
            device_size: devices.device_size,
            spare: join.spare,
        };
        // The daemon itself reports a file that it cannot read.
        for flag in flags.contradicted_by(part, &path).unwrap_or_default() {
            eprintln!("warning: {flag} is ignored because this {part} has joined already; edit {}", path.display());
        }
    } else {
        // Validate the flags before the single-use join token is spent.
        if part == Role::Sds && devices.device.is_empty() {
            let why = "a storage server needs at least one device to join";
            return Err(Failure::new(Exit::Usage, why).remedy("give --device PATH"));
        }
        let invitation = crate::base::text_file::secret(invitation)?.parse::<JoinTarget>();
        let invitation = invitation.map_err(|why| Failure::new(Exit::Usage, format!("--join: {why}")))?;
        make_private(&dir)?;
        check_flags(part, &args, join, devices)?;
        let joining = Enrollment { part, dir: &dir, target: &invitation };
        let (reply, certificates) = joining.join(join.address.as_deref(), join.name.clone(), &devices.device)?;
        let host = join.address.clone().map_or_else(|| invitation.own_address(), Ok)?;
        let mut table = joining.configuration(&reply, &host, devices)?;
        if let Some(Value::Table(section)) = table.get_mut("join").filter(|_| join.spare) {
            section.insert("spare".into(), Value::Boolean(true));
        }
        table.extend(join.console.as_ref().map(|console| ("listen".to_owned(), text(console))));
        set_certificate_dir(&mut table, &certificates);
        let content = format!("# Written when this {part} joined its cluster.\n{table}");
        durable_file::replace_private(&path, content.as_bytes())
            .map_err(|error| Failure::io(&error, error.io().kind().into()))?;
        eprintln!("joined as {}; its configuration is {}", reply.name, path.display());
        if reply.waits_for_approval {
            eprintln!("the client cannot use volumes until you run `pflex sdc approve {}`", reply.name);
        }
    }
    Ok(DaemonArgs { config: Some(path), ..args })
}

/// Fails for a flag with which the daemon could not run on this host.
fn check_flags(part: Role, args: &DaemonArgs, join: &JoinArgs, devices: &DeviceArgs) -> Result<(), Failure> {
    join_flags::check_device_size(devices.device_size)?;
    // A configuration that is only prepared may be run elsewhere, or with overrides.
    if args.no_start {
        return Ok(());
    }
    devices.device.iter().try_for_each(|path| join_flags::check_device_path(path).map(drop))?;
    // Behind NAT, a daemon advertises an address other than the one at which it listens.
    let variable = format!("PFLEX_{}_LISTEN", part.as_str().to_uppercase());
    let listens_elsewhere = args.set.iter().any(|flag| flag.trim_start().starts_with("listen"))
        || std::env::vars_os().any(|(name, _)| name.to_string_lossy().starts_with(&variable));
    let address = join.address.as_deref().filter(|_| !listens_elsewhere && part != Role::Mgmt);
    address.map_or(Ok(()), join_flags::check_address)
}

struct Enrollment<'a> {
    part: Role,
    dir: &'a Path,
    target: &'a JoinTarget,
}

impl Enrollment<'_> {
    /// Sends the join request to an MDM. A retry reuses the private key of the interrupted run, for which the join
    /// token remains valid.
    fn join(
        &self,
        address: Option<&str>,
        name: Option<String>,
        disks: &[PathBuf],
    ) -> Result<(JoinReply, Certificates), Failure> {
        let certificates = Certificates::in_data_dir(self.dir);
        let key = certificates.load_or_create_key()?;
        if let Some(host) = address {
            certificates.save_host(host.trim_start_matches('[').trim_end_matches(']'))?;
        }
        if let Some(catalog) = DiskCatalog::newest(disks) {
            catalog.offer(self.target, key.public_key_raw())?;
        }
        let store = (self.part == Role::Mdm).then(|| store_uuid_from_key(&key));
        let request = JoinRequest {
            token: self.target.secret(),
            kind: self.part.kind().into(),
            name: name.unwrap_or_default(),
            public_key: key.public_key_raw().to_vec(),
            store: store.map(|store| store.as_bytes().to_vec()).unwrap_or_default(),
            hosts: certificates.hosts(),
        };
        let what = format!("join as {}", self.part);
        let reply = self.target.call(&what, CallTimeouts::within(JOIN_TIMEOUT), rpc::Joining::join, &request)?;
        certificates.write(&reply.certificates.clone().unwrap_or_default())?;
        Ok((reply, certificates))
    }

    fn configuration(&self, reply: &JoinReply, host: &str, devices: &DeviceArgs) -> Result<Table, Failure> {
        let ports = self.part.ports().iter().map(|(key, port)| ((*key).to_owned(), text(format!("{host}:{port}"))));
        let mdm = Value::Array(reply.mdm.iter().cloned().map(Value::String).collect());
        let mut table = Table::new();
        table.insert("data_dir".into(), text(self.dir.display()));
        match self.part {
            Role::Mdm => {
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
                let mut join: Table = ports.collect();
                join.insert("mdm".into(), mdm);
                join.insert("store".into(), text(store_uuid_from_key(&key)));
                table.insert("join".into(), Value::Table(join));
            }
            Role::Sds => {
                table.insert("name".into(), text(&reply.name));
                table.insert("mdm".into(), mdm);
                table.extend(ports);
                table.insert("device".into(), Value::Array(devices.to_config()?));
            }
            // A web console that has just joined listens on loopback until configured otherwise.
            Role::Mgmt => {
                table.insert("name".into(), text(&reply.name));
                table.insert("mdm".into(), mdm);
            }
            Role::Sdc => {
                table.insert("name".into(), text(&reply.name));
                table.insert("mdm".into(), mdm);
                table.insert("nbd_require_tls".into(), Value::Boolean(true));
                table.extend(ports);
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
            Ok(Value::Table(device_entry(&path, self.device_size)))
        };
        self.device.iter().map(one).collect()
    }
}

/// The `[[device]]` entry for a device that the operator has named.
pub(crate) fn device_entry(path: &Path, size: Option<u64>) -> Table {
    let mut device = Table::new();
    device.insert("path".into(), text(path.display()));
    // Formatting is safe: the operator named this device, and one that holds any data is not formatted.
    device.insert("format_if_blank".into(), Value::Boolean(true));
    if let Some(size) = size {
        device.insert("size_bytes".into(), Value::Integer(i64::try_from(size).unwrap_or(i64::MAX)));
    }
    device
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

fn join_failure(operation: &str, error: &MdmError) -> Failure {
    let what = format!("{operation}: {error}");
    match error {
        MdmError::Refused(status) => Failure::status(operation, (**status).clone()),
        MdmError::NoLeader { .. } if error.certificate_problem().is_some() => Failure::new(Exit::Unreachable, what),
        // The error of the last attempt to reach an MDM is more informative than "no leader".
        MdmError::NoLeader { last: Some(last), .. } => {
            Failure::new(Exit::Unreachable, format!("{what}: {}", last.message()))
        }
        MdmError::NoLeader { last: None, .. } | MdmError::Unknown { .. } => Failure::new(Exit::Unreachable, what),
    }
}
