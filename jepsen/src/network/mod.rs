//! The test network: each host is a network namespace with its own address, connected through a router in another
//! namespace. The router's firewall rules decide which packets arrive, so one change breaks or heals any number of
//! links atomically.
//!
//! The machine's own network is not touched: no interface, route or rule connects it to these namespaces, and the
//! addresses are valid only inside them. Requires root, and Debian's `iproute2` and `nftables`.
//!
//! A [`namespace_cleanup`] process removes a [`Network`] however its creator exits.

mod namespace_cleanup;
mod nftables_rules;

use std::{
    ffi::OsStr,
    fs::File,
    io::{self, Write as _},
    os::fd::AsFd as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use namespace_cleanup::{Guard, Run};
pub use nftables_rules::{Host, PacketAction, Rule};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// The host name of the network namespace that routes between the test network's hosts.
const ROUTER: &str = "router";
/// Where `ip netns` keeps the names of network namespaces.
const NAMESPACES: &str = "/run/netns";

/// Why the test network cannot be created or changed.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// A program that the test network needs, such as `ip` or `nft`, is not installed or cannot be run.
    #[error(
        "{program} cannot be run ({source}); Debian's packages iproute2, nftables and util-linux have what is needed"
    )]
    Program {
        /// The name of the program that the test network needs but that cannot be run.
        program: String,
        /// The OS error from starting a program that the test network needs.
        source: io::Error,
    },
    /// A program exited with an error. Without root, or in an unprivileged container, the very first command fails.
    #[error("`{command}` failed: {stderr}")]
    Refused {
        /// The command line that failed while setting up or changing the test network.
        command: String,
        /// The stderr of the command that failed while setting up or changing the test network.
        stderr: String,
    },
    /// The test network has too few addresses for this many hosts.
    #[error("cannot create {0} test hosts; the maximum is {MAX_HOSTS}")]
    TooMany(usize),
}

const MAX_HOSTS: usize = 200;

/// A test network of simulated hosts that can all reach one another until firewall rules break links.
#[derive(Debug)]
pub struct Network {
    run: Run,
    names: Vec<String>,
    /// Removes the test network's namespaces when dropped, or when this process dies.
    _guard: Guard,
}

impl Network {
    /// Creates one host per name, numbered by [`Host`] in this order. First removes the leftovers of killed runs.
    ///
    /// # Errors
    /// If namespaces cannot be created here; nothing is left behind.
    pub fn create(names: Vec<String>) -> Result<Self, NetworkError> {
        if names.len() > MAX_HOSTS {
            return Err(NetworkError::TooMany(names.len()));
        }
        namespace_cleanup::remove_leftovers()?;
        let run = Run::new();
        let all = || names.iter().map(String::as_str).chain([ROUTER]).map(|name| run.namespace(name));
        // Start the cleanup process before creating any network namespace, so that no signal can leak one.
        let guard = Guard::start(all())?;
        let added: String = all().map(|namespace| format!("netns add {namespace}\n")).collect();
        run_with_input(tool("ip").args(["-batch", "-"]), &added)?;
        let network = Self { run, names, _guard: guard };
        network.join_hosts()?;
        Ok(network)
    }

    /// Checks that this machine allows creating hosts and injecting every kind of network fault.
    ///
    /// # Errors
    /// The reason why it does not.
    pub fn is_allowed() -> Result<(), NetworkError> {
        let network = Self::create(vec!["a".to_owned(), "b".to_owned()])?;
        let actions = [
            PacketAction::Dropped,
            PacketAction::Refused,
            PacketAction::Reset,
            PacketAction::Lost { percent: 50 },
            PacketAction::LargeDropped,
        ];
        let rule = |action| Rule { from: Host(0), to: Host(1), port: Some(1), action };
        network.set_rules(&actions.map(rule))
    }

    /// Sets up addresses and routes. Each host has one veth link to the router, which uses one address for all of them.
    fn join_hosts(&self) -> Result<(), NetworkError> {
        let router = self.run.namespace(ROUTER);
        let gateway = nftables_rules::GATEWAY;
        let mut links = format!("link set lo up\naddr add {gateway}/32 dev lo\n");
        for (host, name) in self.hosts() {
            let address = host.address();
            let namespace = self.run.namespace(name);
            // Name the interface by the host's index, because interface names have a short length limit and host names
            // do not.
            let port = format!("host{}", host.0);
            links += &format!("link add name {port} type veth peer name eth0 netns {namespace}\n");
            links += &format!("link set {port} up\nroute add {address}/32 dev {port}\n");
        }
        run_with_input(tool("ip").args(["-n", &router, "-batch", "-"]), &links)?;
        for (host, name) in self.hosts() {
            let address = host.address();
            let own = format!(
                "link set lo up\nlink set eth0 up\naddr add {address}/32 dev eth0\n\
                 route add {gateway}/32 dev eth0\nroute add {} via {gateway}\n",
                nftables_rules::NETWORK
            );
            run_with_input(tool("ip").args(["-n", &self.run.namespace(name), "-batch", "-"]), &own)?;
        }
        // By default the router would send one ICMP error per second to a host, and silently drop the rest.
        run_with_input(self.inside(ROUTER, "tee").arg("/proc/sys/net/ipv4/icmp_ratemask"), "0")?;
        run_with_input(self.inside(ROUTER, "tee").arg("/proc/sys/net/ipv4/ip_forward"), "1")
    }

    fn hosts(&self) -> impl Iterator<Item = (Host, &str)> {
        (0..).map(Host).zip(self.names.iter().map(String::as_str))
    }

    /// Atomically breaks these links and heals all others.
    ///
    /// # Errors
    /// If the kernel rejects the rules; the previous rules then stay in effect.
    pub fn set_rules(&self, rules: &[Rule]) -> Result<(), NetworkError> {
        run_with_input(self.inside(ROUTER, "nft").args(["-f", "-"]), &nftables_rules::table(rules))
    }

    /// Delivers a host's packets for all addresses outside the test network to that host itself.
    ///
    /// # Errors
    /// If the route cannot be added.
    pub fn capture_outside_traffic(&self, host: Host) -> Result<(), NetworkError> {
        run_with_input(self.command(host, "ip").args(["-batch", "-"]), "route add local default dev lo table main\n")
    }

    /// Returns a command that runs `program` on `host`. `nsenter` execs the program, so the child's pid is the
    /// program's.
    pub fn command(&self, host: Host, program: impl AsRef<OsStr>) -> Command {
        self.inside(&self.names[usize::from(host.0)], program)
    }

    /// Returns the file that names a host's network namespace.
    pub fn namespace_file(&self, host: Host) -> PathBuf {
        Path::new(NAMESPACES).join(self.run.namespace(&self.names[usize::from(host.0)]))
    }

    fn inside(&self, name: &str, program: impl AsRef<OsStr>) -> Command {
        let mut command = tool("nsenter");
        let namespace = Path::new(NAMESPACES).join(self.run.namespace(name));
        command.arg(format!("--net={}", namespace.display())).arg("--").arg(program);
        command
    }
}

/// Moves the calling thread to the host with this [`Network::namespace_file`].
///
/// # Errors
/// If the network namespace cannot be entered.
pub fn enter(namespace_file: &Path) -> io::Result<()> {
    Ok(move_into_link_name_space(File::open(namespace_file)?.as_fd(), Some(LinkNameSpaceType::Network))?)
}

/// Replaces the firewall of the host with this [`Network::namespace_file`]: `action` applies to the incoming TCP packets
/// with one of these source or destination ports.
///
/// # Errors
/// If the kernel rejects the rules.
pub fn filter_ports(namespace_file: &Path, ports: &[u16], action: PacketAction) -> Result<(), NetworkError> {
    let mut nft = tool("nsenter");
    nft.arg(format!("--net={}", namespace_file.display())).args(["--", "nft", "-f", "-"]);
    run_with_input(&mut nft, &nftables_rules::host_table(ports, action))
}

/// Returns a command for a system administration tool, adding the `sbin` directories that `PATH` may lack.
pub(crate) fn tool(program: &str) -> Command {
    let mut command = Command::new(program);
    let path = std::env::var("PATH").unwrap_or_default();
    command.env("PATH", format!("{path}:/usr/bin:/usr/sbin:/sbin"));
    command
}

/// Runs a command to completion with `input` on its stdin. Fails unless the command succeeds.
fn run_with_input(command: &mut Command, input: &str) -> Result<(), NetworkError> {
    let text = words(command).join(" ");
    let program = words(command).remove(0);
    let failed = |source| NetworkError::Program { program: program.clone(), source };
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(failed)?;
    // Ignore write errors: a command that exits early reports the cause on its stderr.
    drop(child.stdin.take().expect("stdin is piped").write_all(input.as_bytes()));
    let output = child.wait_with_output().map_err(failed)?;
    if output.status.success() {
        return Ok(());
    }
    Err(NetworkError::Refused { command: text, stderr: String::from_utf8_lossy(&output.stderr).trim().to_owned() })
}

fn words(command: &Command) -> Vec<String> {
    std::iter::once(command.get_program())
        .chain(command.get_args())
        .map(|word| word.to_string_lossy().into_owned())
        .collect()
}

#[cfg(test)]
mod tests;
