//! How clients on other threads reach the test cluster while the fault injector has exclusive use of it.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use super::{Admin, Cluster, Credentials, Process, Role, default_ports, features::KEY_FILE};
use crate::{
    nbd::Address,
    network::{self, NetworkError, PacketAction},
};

/// Each MDM with the address of its client API. Shared, because membership changes replace them.
pub(super) type Mdms = Arc<Mutex<Vec<(Process, SocketAddr)>>>;

/// A client's view of the test cluster. Stays valid through faults and membership changes.
#[derive(Clone, Debug)]
pub struct Access {
    admin: Arc<Admin>,
    mdms: Mdms,
    clients: Vec<(Address, PathBuf)>,
    /// The admin host's network namespace, if processes have their own hosts.
    namespace: Option<PathBuf>,
    credentials: Option<Credentials>,
    encrypted: bool,
}

impl Access {
    /// Runs a `pflex` command, split at whitespace, and returns its stdout.
    ///
    /// # Errors
    /// The command's stderr, if it fails.
    pub fn run(&self, subcommand: &str) -> Result<String, String> {
        self.admin.run(subcommand)
    }

    /// Returns a `pflex` command without arguments, for callers that need the exit status or another environment.
    pub fn command(&self) -> std::process::Command {
        self.admin.command()
    }

    /// Returns the current MDMs with the addresses of their client API. See [`Self::enter_network`]. A replaced MDM
    /// keeps its name and address, but gets a new Raft id.
    pub fn mdms(&self) -> Vec<(Process, SocketAddr)> {
        self.mdms.lock().expect("no code panics while it holds this lock").clone()
    }

    /// Returns the NBD address of each SDC; the first is that of `sdc1`.
    pub fn nbd_servers(&self) -> Vec<Address> {
        self.clients.iter().map(|(address, _)| address.clone()).collect()
    }

    /// Returns the directory with an SDC's configuration file and data.
    pub fn client_dir(&self, index: u32) -> Option<&Path> {
        self.clients.get(index as usize).map(|(_, dir)| dir.as_path())
    }

    /// Moves the calling thread to the admin host, from which the MDMs are reachable. Does nothing on a single host.
    ///
    /// # Errors
    /// If the network namespace cannot be entered.
    pub fn enter_network(&self) -> io::Result<()> {
        self.namespace.as_deref().map_or(Ok(()), network::enter)
    }

    /// Returns the address at which the cluster reaches the calling thread's host. See [`Self::enter_network`].
    ///
    /// # Errors
    /// If that host has no route to the MDMs.
    pub fn local_address(&self) -> io::Result<IpAddr> {
        // Connecting a UDP socket sends nothing, but selects the local address.
        let route = UdpSocket::bind("0.0.0.0:0")?;
        route.connect(self.mdms().first().ok_or(io::ErrorKind::NotFound)?.1)?;
        Ok(route.local_addr()?.ip())
    }

    /// Returns the flags of `volume create` that encrypt a volume, if the run asks for that.
    pub fn volume_flags(&self) -> String {
        if self.encrypted { format!("--key-file {KEY_FILE}") } else { String::new() }
    }

    /// Returns the credentials for gRPC, if the cluster uses TLS.
    pub(crate) const fn credentials(&self) -> Option<&Credentials> {
        self.credentials.as_ref()
    }

    /// Whether processes have their own hosts.
    pub const fn has_hosts(&self) -> bool {
        self.namespace.is_some()
    }

    /// Filters the packets that reach the admin host from or for these ports, and no others. Does nothing on a single
    /// host.
    ///
    /// # Errors
    /// If the firewall rules cannot be applied.
    pub fn filter_ports(&self, ports: &[u16], action: PacketAction) -> Result<(), NetworkError> {
        self.namespace.as_deref().map_or(Ok(()), |file| network::filter_ports(file, ports, action))
    }
}

impl Cluster {
    /// Returns a handle with which other threads can reach the cluster.
    pub fn access(&self) -> Access {
        self.access_on(self.admin_host())
    }

    /// Like [`Self::access`], with the host of `process` as the admin host.
    pub fn access_beside(&self, process: Process) -> Access {
        self.access_on(self.host(process))
    }

    fn access_on(&self, host: network::Host) -> Access {
        self.publish_mdms();
        let client = |index| (self.nbd_address(index), self.process_dir(Process { role: Role::Sdc, index }));
        Access {
            admin: Arc::new(self.admin_on(host)),
            mdms: Arc::clone(&self.mdms),
            clients: (0..self.spec.sdc).map(client).collect(),
            namespace: self.network.as_ref().map(|network| network.namespace_file(host)),
            credentials: self.credentials.clone(),
            encrypted: self.spec.features.encrypted,
        }
    }

    /// Updates the MDMs of every [`Access`].
    pub(super) fn publish_mdms(&self) {
        *self.mdms.lock().expect("no code panics while it holds this lock") =
            self.mdm_ids.keys().map(|mdm| (*mdm, self.mdm_address(*mdm))).collect();
    }

    /// Returns the address of an MDM's client API.
    pub fn mdm_address(&self, mdm: Process) -> SocketAddr {
        match self.network {
            None => self.loopback_address(default_ports::API, mdm.index),
            Some(_) => (self.host(mdm).address(), default_ports::API).into(),
        }
    }

    /// Returns the address that `pflex up` gives to a default port of the MDM or SDC with this index.
    fn loopback_address(&self, port: u16, index: u32) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.ports.base() + port + 10 * index as u16).into()
    }

    pub(crate) fn nbd_address(&self, index: u32) -> Address {
        match self.network {
            None => Address::Tcp(self.loopback_address(default_ports::NBD, index)),
            Some(_) => Address::Unix(self.nbd_socket(index)),
        }
    }
}
