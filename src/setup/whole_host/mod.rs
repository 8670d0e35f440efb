//! `pflex setup init` and `join`: everything that one host of a cluster runs.
//!
//! A run checks all that it can before it changes anything, and keeps no state but the daemons' configurations. So a
//! repeated run does what is missing: it applies a flag, or fails because a configuration says otherwise.

mod names;

use std::{
    io::{self, IsTerminal as _},
    path::PathBuf,
    time::Duration,
};

use pflex_admin::{Admin, mdm_read};
use pflex_common::{
    certificate::{cluster_cas, fingerprint},
    host_addresses::{HostAddress, HostAddresses},
    net::Endpoint,
    tls_pem_files::CA_CERTIFICATE,
};
use pflex_mdm_core::state::limits::MAX_NAME_BYTES;
use pflex_proto::pb::{CreateJoinTokenRequest, CreatePoolRequest, ListRequest, WritePolicy};
use toml::{Table, Value};

use super::{
    DirArg, STARTUP_TIMEOUT, addresses, installation::Installation, place::Place, preflight, quorum_size, restore,
};
use crate::{
    args::options::Options,
    base::{
        error::{Exit, Failure},
        role::Role,
        text_file,
        trace::Trace,
        units::parse_size,
    },
    connection::session::{Freshness, Session},
    daemon::{
        JoinTarget, device_entry,
        join_flags::{JoinFlags, check_address, console_address, default_console, is_same_device},
    },
};

/// The protection domain that every new cluster has, and the name of its first pool.
const DEFAULT: &str = "default";
/// The first host's tokens are used at once.
const OWN_TOKEN_MS: u64 = 60_000;

#[derive(clap::Args, Debug)]
pub(crate) struct InitArgs {
    /// Address at which other hosts reach this one: a host name, or an IPv4 or IPv6 address. Repeat it for
    /// each network; HOST=clients and HOST=replication are for only that traffic.
    #[arg(long, value_name = "HOST", required = true)]
    address: Vec<HostAddress>,
    #[command(flatten)]
    host: HostArgs,
    /// Where the console listens [default: 127.0.0.1:5000].
    #[arg(long, value_name = "HOST:PORT", requires = "device")]
    console: Option<Endpoint>,
    /// The hosts that fail together with this one, such as its rack [default: none].
    #[arg(long, value_name = "NAME")]
    fault_set: Option<String>,
    /// After all hosts were reinstalled: restore the cluster whose data the devices hold.
    #[arg(long, requires = "device", conflicts_with = "fault_set")]
    restore: bool,
}

#[derive(clap::Args, Debug)]
pub(crate) struct JoinArgs {
    /// From `pflex setup invite`; file:PATH reads it from a file [default: ask for it, or read standard input].
    invitation: Option<String>,
    /// Address at which other hosts reach this one; repeatable, as for init [default: the local address used to reach
    /// the MDM].
    #[arg(long, value_name = "HOST")]
    address: Vec<HostAddress>,
    #[command(flatten)]
    host: HostArgs,
    /// Run no MDM here, as on a host for applications. An MDM's host holds the cluster's keys.
    #[arg(long)]
    no_mdm: bool,
    /// Its MDM may vote, but hands leadership on, as suits a distant third site.
    #[arg(long, conflicts_with = "no_mdm")]
    witness: bool,
    /// Where the console listens, which runs beside the MDM [default: 127.0.0.1:5000].
    #[arg(long, value_name = "HOST:PORT", conflicts_with = "no_mdm")]
    console: Option<Endpoint>,
    /// Add no console beside the MDM.
    #[arg(long, conflicts_with = "console")]
    no_console: bool,
}

#[derive(clap::Args, Debug)]
struct HostArgs {
    /// A blank disk to format, a file to create, or a device of the cluster, which keeps its data. Repeatable.
    #[arg(long, value_name = "PATH")]
    device: Vec<PathBuf>,
    /// Size of newly created device files, like 100GiB [default: 16GiB].
    #[arg(long, value_name = "SIZE", requires = "device", value_parser = parse_size)]
    device_size: Option<u64>,
    /// Name of this host's server and client [default: the host name].
    #[arg(long)]
    name: Option<String>,
    #[command(flatten)]
    dir: DirArg,
}

/// One run of `init` or `join`.
struct Host {
    installation: Installation,
    args: HostArgs,
    /// The daemons that an earlier run has configured.
    configured: Vec<Role>,
    /// The addresses that each daemon gets, if there are several.
    networks: HostAddresses,
    timeout: Duration,
    trace: Trace,
    _lock: std::fs::File,
}

pub(super) fn init(args: InitArgs, options: &Options, trace: Trace) -> Result<(), Failure> {
    let InitArgs { address, host, console, fault_set, restore } = args;
    let place = Place { fault_set, is_invited: false, is_witness: false };
    let host = Host::open(host, &address, options, trace)?;
    let address = address.into_iter().next().map(|first| first.host).unwrap_or_default();
    let is_whole = !host.args.device.is_empty();
    if !is_whole && host.args.name.is_some() {
        return Err(Failure::new(Exit::Usage, "--name needs --device: without one, only an MDM is set up"));
    }
    if !host.configured.is_empty() && !host.is_founder()? {
        return Err(Failure::new(Exit::Conflict, "this host has already joined a cluster")
            .remedy(format!("continue with {}", host.installation.verb("join"))));
    }
    if is_whole || console.is_some() {
        host.compare_flags(Some(&address), console.as_ref())?;
    } else {
        // The host's other daemons may have joined by themselves, with another of its addresses.
        host.compare(JoinFlags { address: Some(&address), ..JoinFlags::default() }, &[Role::Mdm])?;
    }
    check_address(&address)?;
    let missing = host.missing(if is_whole { &Role::ALL } else { &[Role::Mdm] });
    let devices = host.new_devices()?;
    let console = console.unwrap_or_else(default_console);
    let origin = (restore && missing.contains(&Role::Mdm)).then(|| restore::Origin::find(&devices)).transpose()?;
    preflight::check_cluster(&devices, host.installation.cluster().or(origin.as_ref().map(|it| it.cluster)))?;
    for role in &missing {
        preflight::bind_ports(*role, &address)?;
    }
    if missing.contains(&Role::Mgmt) {
        preflight::bind(Role::Mgmt, &console)?;
    }

    if let Some(origin) = origin {
        origin.restore(&host.installation, &address)?;
    } else if missing.contains(&Role::Mdm) {
        let words = ["cluster", "init", "--for-service", "--address", &address].map(ToOwned::to_owned);
        host.installation.enrol(Role::Mdm, &words, None)?;
    }
    host.installation.add_context(Role::Mdm);
    host.start(Role::Mdm)?;
    host.installation.wait_until_healthy(Role::Mdm, host.timeout)?;
    if !is_whole {
        host.with_cluster(&address, async |session| place.record(session, &address).await)?;
        eprintln!("only an MDM is set up; with --device, this host also gets a server, a client and a console");
        host.say_how_it_runs();
        return Ok(());
    }
    if restore && missing.iter().any(|role| *role != Role::Mgmt) {
        host.with_cluster(&address, restore::check_recovering)?;
    }
    let name = host.former_name()?.filter(|_| restore).map_or_else(|| host.name(), Ok)?;
    for role in missing.into_iter().filter(|role| *role != Role::Mdm) {
        let mut words = host.words(role, &address, &name, &devices);
        words.extend((role == Role::Mgmt).then(|| format!("--console={console}")));
        let replaced = if restore && role != Role::Mgmt { name.clone() } else { String::new() };
        host.enrol_through_own_mdm(role, &address, replaced, &words)?;
    }
    if !restore {
        host.with_cluster(&address, create_pool)?;
    }
    host.finish(&address, &devices, &place, None)?;
    let then = ", and after all hosts have joined `pflex cluster end-recovery` and `pflex user create`";
    eprintln!("next: `pflex setup invite`{}", if restore { then } else { "" });
    Ok(())
}

pub(super) fn join(args: JoinArgs, options: &Options, trace: Trace) -> Result<(), Failure> {
    let JoinArgs { invitation, address, host, no_mdm, witness, console, no_console } = args;
    let mut place = Place { fault_set: None, is_invited: true, is_witness: witness };
    let host = Host::open(host, &address, options, trace)?;
    let address = address.into_iter().next().map(|first| first.host);
    if no_mdm && host.configured.contains(&Role::Mdm) {
        let why = format!("--no-mdm: this host has an MDM, in {}", host.installation.config(Role::Mdm).display());
        return Err(Failure::new(Exit::Conflict, why).remedy("remove it with `pflex mdm remove`, and delete that file"));
    }
    host.compare_flags(address.as_deref(), console.as_ref())?;
    let console = host.new_console(console, no_mdm || no_console)?;
    let address = address.map_or_else(|| host.configured_address(), |address| Ok(Some(address)))?;
    address.as_deref().map(check_address).transpose()?;
    let devices = host.new_devices()?;
    if let Some(cluster) = host.installation.cluster() {
        preflight::check_cluster(&devices, Some(cluster))?;
    }
    // The MDM is last: an invalid name is then refused before any token is spent.
    let wanted = [(Role::Sds, !host.args.device.is_empty()), (Role::Sdc, true), (Role::Mdm, !no_mdm)];
    let mut missing = host.missing(&wanted.into_iter().filter_map(|(role, is)| is.then_some(role)).collect::<Vec<_>>());
    if let (Some(address), None, true) = (&address, &invitation, missing.is_empty()) {
        return host.finish(address, &devices, &place, console);
    }

    if missing == [Role::Mdm] && invitation.is_none() {
        eprintln!("this host runs no MDM; give --no-mdm to keep it so, which needs no invitation");
    }
    let text = read_invitation(invitation.as_deref())?;
    let target: JoinTarget = text.parse().map_err(|_| {
        Failure::new(Exit::Usage, "this is not a whole invitation")
            .remedy("copy the line that `pflex setup invite` prints")
    })?;
    host.check_same_cluster(&target)?;
    let address = address.map_or_else(|| target.own_address(), Ok)?;
    if Endpoint::new(&address, 0).is_local() && !target.mdm.iter().any(Endpoint::is_local) {
        return Err(Failure::new(Exit::Usage, format!("--address: other hosts cannot reach {address}")));
    }
    let (mut name, replies) = host.ask_leader(&target, &address, &missing)?;
    if replies.iter().any(|reply| reply.takes_over) {
        eprintln!("{name} is down, and this host takes its place, with its volumes");
    }
    // A server gets the invitation's fault set with its token.
    if host.args.device.is_empty() && !host.configured.contains(&Role::Sds) && missing.contains(&Role::Mdm) {
        place.fault_set = replies.first().map(|reply| reply.fault_set.clone()).filter(|set| !set.is_empty());
    }
    if missing.contains(&Role::Mdm) && !replies.iter().all(|reply| reply.admits_spare) {
        let why = "the cluster, or this host's fault set, has enough MDMs";
        if witness {
            return Err(Failure::new(Exit::Conflict, format!("--witness: {why}")).remedy("remove a spare first"));
        }
        eprintln!("{why}, so this host runs none");
        missing.retain(|role| *role != Role::Mdm);
    }
    for role in missing {
        if role == Role::Sdc {
            name = host.client_name(&target, &address, name)?;
        }
        while let Err(failure) =
            host.installation.enrol(role, &host.words(role, &address, &name, &devices), Some(&text))
        {
            // A host with the same host name may have taken the name since the check.
            match (failure.exit() == Exit::Conflict).then(|| host.ask_leader(&target, &address, &[role])) {
                Some(Ok((free, _))) if free != name && role != Role::Mdm => name = free,
                Some(_) | None => return Err(failure),
            }
        }
    }
    // A token that an interrupted run has spent keeps the name of that run.
    host.compare_name()?;
    host.finish(&address, &devices, &place, console)
}

impl Host {
    fn open(args: HostArgs, given: &[HostAddress], options: &Options, trace: Trace) -> Result<Self, Failure> {
        let installation = Installation::find(args.dir.dir.clone())?;
        let _lock = installation.lock()?;
        let timeout = options.timeout.unwrap_or(STARTUP_TIMEOUT);
        let networks = addresses::for_new_daemons(&installation, given)?;
        Ok(Self { configured: installation.roles()?, installation, args, networks, timeout, trace, _lock })
    }

    fn start(&self, role: Role) -> Result<(), Failure> {
        addresses::inherit(&self.installation, role, &self.networks)?;
        self.installation.start(role, self.timeout)
    }

    fn missing(&self, wanted: &[Role]) -> Vec<Role> {
        wanted.iter().copied().filter(|role| !self.configured.contains(role)).collect()
    }

    /// Whether this host has an MDM that did not join with a token.
    fn is_founder(&self) -> Result<bool, Failure> {
        Ok(self.configured.contains(&Role::Mdm) && !self.installation.settings(Role::Mdm)?.has_joined())
    }

    fn configured_address(&self) -> Result<Option<String>, Failure> {
        let Some(role) = self.configured.first() else { return Ok(None) };
        let path = self.installation.config(*role);
        let address = self.installation.settings(*role)?.advertised_host();
        match address.as_deref().filter(|address| check_address(address).is_err()) {
            Some(other) => {
                let why = format!("{} is for {other}, which is not an address of this host", path.display());
                Err(Failure::new(Exit::Conflict, why)
                    .remedy("run `pflex setup set-address`, or give this host its own --dir"))
            }
            None => Ok(address),
        }
    }

    /// Splits the named devices into those that the server's configuration lists and the others.
    fn known_and_new_devices(&self) -> Result<(Vec<PathBuf>, Vec<PathBuf>), Failure> {
        let has_server = self.configured.contains(&Role::Sds);
        let known = if has_server { self.installation.settings(Role::Sds)?.devices() } else { Vec::new() };
        Ok(self.args.device.iter().cloned().partition(|named| known.iter().any(|known| is_same_device(known, named))))
    }

    fn new_devices(&self) -> Result<Vec<PathBuf>, Failure> {
        let HostArgs { device, device_size, .. } = &self.args;
        preflight::check_size_applies(device, *device_size)?;
        preflight::new_devices(&self.installation, &self.known_and_new_devices()?.1, *device_size)
    }

    /// Fails if a configuration of an earlier run contradicts a flag.
    fn compare_flags(&self, address: Option<&str>, console: Option<&Endpoint>) -> Result<(), Failure> {
        let (known, new) = self.known_and_new_devices()?;
        // With a new file, the size is meant for that one.
        let device_size = self.args.device_size.filter(|_| new.is_empty());
        self.compare(JoinFlags { address, console, devices: &known, device_size, ..JoinFlags::default() }, &Role::ALL)?;
        self.compare_name()
    }

    fn compare_name(&self) -> Result<(), Failure> {
        self.compare(JoinFlags { name: self.args.name.as_deref(), ..JoinFlags::default() }, &[Role::Sds, Role::Sdc])
    }

    fn compare(&self, flags: JoinFlags<'_>, roles: &[Role]) -> Result<(), Failure> {
        for (role, path) in roles.iter().map(|role| (*role, self.installation.config(*role))) {
            if path.exists()
                && let Some(flag) = flags.contradicted_by(role, &path)?.first()
            {
                let why = format!("{flag} cannot be applied: the {role} is set up otherwise, in {}", path.display());
                return Err(Failure::new(Exit::Conflict, why)
                    .remedy("repeat the earlier value, or see \"Changing a host\" in guides/several-hosts.md"));
            }
        }
        Ok(())
    }

    /// Fails if a daemon of this host does not trust the CA that the invitation names.
    fn check_same_cluster(&self, target: &JoinTarget) -> Result<(), Failure> {
        for role in &self.configured {
            let settings = self.installation.settings(*role)?;
            let cas = settings.tls_dir().map(|dir| text_file::read("certificate", &dir.join(CA_CERTIFICATE)));
            let cas = cluster_cas(&cas.transpose()?.unwrap_or_default());
            if !cas.values().any(|ca| fingerprint(ca) == Some(target.token.ca_fingerprint)) {
                let path = self.installation.config(*role);
                let why = format!("the invitation is for another cluster than the {role} in {}", path.display());
                return Err(Failure::new(Exit::Conflict, why)
                    .remedy("to leave that cluster, see \"Changing a host\" in guides/several-hosts.md"));
            }
        }
        Ok(())
    }

    /// The arguments with which a daemon joins.
    fn words(&self, role: Role, address: &str, name: &str, devices: &[PathBuf]) -> Vec<String> {
        let mut words = vec![role.to_string(), "--no-start".to_owned(), format!("--address={address}")];
        match role {
            Role::Mdm => words.push("--spare".to_owned()),
            Role::Sds | Role::Sdc => words.push(format!("--name={name}")),
            Role::Mgmt => {}
        }
        if role == Role::Sds {
            words.extend(devices.iter().map(|path| format!("--device={}", path.display())));
            words.extend(self.args.device_size.map(|size| format!("--device-size={size}")));
        }
        words
    }

    fn with_cluster<T>(
        &self,
        address: &str,
        call: impl AsyncFnOnce(&Session) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        self.installation.with_cluster(address, self.trace, call)
    }

    /// Joins a daemon with a token that this host's MDM asks for. A `name` replaces the daemon that has it.
    fn enrol_through_own_mdm(&self, role: Role, address: &str, name: String, words: &[String]) -> Result<(), Failure> {
        let token = self.with_cluster(address, async |session| {
            let kind = role.kind().into();
            let valid_ms = OWN_TOKEN_MS;
            let request =
                CreateJoinTokenRequest { kind, name, valid_ms, replace: true, ..CreateJoinTokenRequest::default() };
            session.change("create a join token", Admin::create_join_token, request).await
        })?;
        self.installation.enrol(role, words, Some(&format!("{}@{}", token.token, token.mdm.join(","))))
    }

    /// Returns where a console will listen if this host gets an MDM. Only a port that was asked for must be free.
    fn new_console(&self, given: Option<Endpoint>, is_unwanted: bool) -> Result<Option<Endpoint>, Failure> {
        if is_unwanted || self.configured.contains(&Role::Mgmt) {
            return Ok(None);
        }
        let listen = given.clone().unwrap_or_else(default_console);
        match preflight::bind(Role::Mgmt, &listen) {
            Ok(_) => Ok(Some(listen)),
            Err(failure) if given.is_some() => Err(failure),
            Err(failure) => {
                eprintln!("warning: this host gets no console: {failure}");
                Ok(None)
            }
        }
    }

    /// The console is named after this host's client, so a reinstalled host replaces its former console.
    fn add_console(&self, address: &str, listen: &Endpoint) -> Result<(), Failure> {
        let client = self.installation.settings(Role::Sdc)?.name().unwrap_or_default();
        let name: String = format!("mgmt-{client}").chars().take(MAX_NAME_BYTES).collect();
        let mut words = self.words(Role::Mgmt, address, &name, &[]);
        words.push(format!("--console={listen}"));
        self.enrol_through_own_mdm(Role::Mgmt, address, name, &words)?;
        self.installation.add_context(Role::Mdm);
        self.start(Role::Mgmt)
    }

    /// Starts all daemons, and waits until they serve. A host with an MDM gets a console at `new_console`.
    fn finish(
        &self,
        address: &str,
        new_devices: &[PathBuf],
        place: &Place,
        new_console: Option<Endpoint>,
    ) -> Result<(), Failure> {
        let installation = &self.installation;
        let mut roles = self.installation.roles()?;
        let had_server = self.configured.contains(&Role::Sds);
        if had_server {
            self.add_devices(new_devices)?;
        }
        if let Some(role) = roles.first() {
            installation.add_context(*role);
        }
        for role in &roles {
            self.start(*role)?;
        }
        let is_new = !self.configured.contains(&Role::Mdm);
        let settle = async |session: &Session| quorum_size::settle(session, address, is_new, self.timeout).await;
        let status = roles.contains(&Role::Mdm).then(|| self.with_cluster(address, settle)).transpose();
        let status = status.map_err(|failure| failure.remedy(installation.see_log(Role::Mdm)))?;
        if let Some(listen) = new_console.filter(|_| status.is_some()) {
            self.add_console(address, &listen)?;
            roles.push(Role::Mgmt);
        }
        for role in roles.iter().filter(|role| **role != Role::Mdm) {
            installation.wait_until_healthy(*role, self.timeout)?;
        }
        if status.is_some() {
            self.with_cluster(address, async |session| place.record(session, address).await)?;
        }
        // Only now, because a server that is still starting would die of the signal.
        if had_server && !self.args.device.is_empty() {
            installation.reload_server()?;
        }
        eprintln!("this host runs {} at {address}", Vec::from_iter(roles.iter().map(|role| role.as_str())).join(", "));
        if !roles.contains(&Role::Sds) {
            eprintln!("it stores no data, because no --device was named");
        }
        match status {
            Some(status) => eprintln!("{}", quorum_size::describe(&status)),
            None => eprintln!("commands on this host need `pflex login admin` first"),
        }
        self.say_how_it_runs();
        if roles.contains(&Role::Mgmt) {
            let console = console_address(&installation.settings(Role::Mgmt)?);
            eprintln!("the console is at https://{}/", console.wildcard_to_loopback());
        }
        Ok(())
    }

    /// Adds devices to the server's configuration. None is ever removed, because it may hold data.
    fn add_devices(&self, new: &[PathBuf]) -> Result<(), Failure> {
        let named = &self.args.device;
        let config = self.installation.config(Role::Sds);
        for known in self.installation.settings(Role::Sds)?.devices() {
            if !named.is_empty() && !named.iter().any(|named| is_same_device(named, &known)) {
                eprintln!("the server keeps {}, which {} lists", known.display(), config.display());
            }
        }
        if new.is_empty() {
            return Ok(());
        }
        let entries = new.iter().map(|path| Value::Table(device_entry(path, self.args.device_size))).collect();
        let table = Table::from_iter([("device".to_owned(), Value::Array(entries))]);
        self.installation.append(Role::Sds, &table.to_string())?;
        new.iter().for_each(|path| eprintln!("added {} to {}", path.display(), config.display()));
        Ok(())
    }

    fn say_how_it_runs(&self) {
        match &self.installation {
            Installation::Services(_) => {
                eprintln!("the services start at boot; their configurations are in /etc/pflex")
            }
            Installation::Directory(dir) => {
                eprintln!(
                    "the files are in {}; after a reboot, run {}",
                    dir.display(),
                    self.installation.verb("start")
                );
            }
        }
    }
}

/// Creates the first pool. It takes data once a second server has joined.
async fn create_pool(session: &Session) -> Result<(), Failure> {
    let request = ListRequest { stale: false, name: String::new(), brief: false };
    if !mdm_read!(session, "list pools", Freshness::Linearizable, Admin.list_pools(request))?.pools.is_empty() {
        return Ok(());
    }
    let request = CreatePoolRequest {
        name: DEFAULT.to_owned(),
        domain: DEFAULT.to_owned(),
        copies: 2,
        write_policy: WritePolicy::Sync.into(),
        if_not_exists: true,
        ..CreatePoolRequest::default()
    };
    session.change("create pool default", Admin::create_pool, request).await?;
    eprintln!("created the pool {DEFAULT}, which keeps two copies and so needs a second host");
    eprintln!(
        "for erasure coding, replace it once the hosts have joined: `pflex pool delete {DEFAULT}`, then `pflex pool \
         create {DEFAULT} --erasure K+M`"
    );
    Ok(())
}

/// Without an argument the invitation stays out of the process list and the shell's history.
fn read_invitation(given: Option<&str>) -> Result<String, Failure> {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    if given.is_some() || !io::stdin().is_terminal() {
        return text_file::secret(given.unwrap_or("-"));
    }
    eprint!("invitation: ");
    let mut text = String::new();
    // The lines of a wrapped invitation are pasted together, so the next one is there at once.
    while io::stdin().read_line(&mut text).map_err(|error| Failure::io("read the invitation", error))? > 0 {
        let stdin = io::stdin();
        let wait = Timespec { tv_sec: 0, tv_nsec: 200_000_000 };
        if poll(&mut [PollFd::new(&stdin, PollFlags::IN)], Some(&wait)).unwrap_or(0) == 0 {
            break;
        }
    }
    Ok(text.trim().to_owned())
}
