//! A cluster with gateways, and a host that has the volume `db` as namespace 1.

use std::net::{Ipv4Addr, SocketAddr};

use pflex_jepsen::nvme::{self, Command, Controller, Host, NvmeError};

use crate::kit::{Cluster, io::eventually};

pub(crate) struct Fabric {
    pub(crate) cluster: Cluster,
    pub(crate) host: Host,
    pub(crate) subsystem_nqn: String,
}

impl Fabric {
    /// Starts a cluster whose clients `sdc1` and `sdc2` are gateways.
    pub(crate) fn start() -> Self {
        Self::on(Cluster::start_with("--mdm 1 --sds 3 --sdc 2"))
    }

    pub(crate) fn on(cluster: Cluster) -> Self {
        for gateway in [1, 2] {
            let address = address(&cluster, gateway);
            let ports = format!("--address {address} --discovery-port {}", address.port() + 1);
            cluster.expect(0, &format!("gateway enable sdc{gateway} {ports}"));
        }
        let host = create_host(&cluster, "web", "");
        cluster.expect(0, "volume create db --size 64MiB");
        cluster.expect(0, "volume map db web");
        let mut discovery = address(&cluster, 1);
        discovery.set_port(discovery.port() + 1);
        let paths = eventually("the host is discovered", || nvme::discover(discovery, &host).ok());
        let mut addresses: Vec<_> = paths.iter().map(|(_, address)| *address).collect();
        addresses.sort();
        assert_eq!(addresses, [1, 2].map(|gateway| address(&cluster, gateway)));
        Self { subsystem_nqn: paths[0].0.clone(), cluster, host }
    }

    pub(crate) fn address(&self, gateway: u8) -> SocketAddr {
        address(&self.cluster, gateway)
    }

    /// Waits until the gateway accepts the host, and has its first namespace.
    pub(crate) fn connect(&self, gateway: u8) -> Controller {
        let connect = || Controller::connect(self.address(gateway), &self.host, &self.subsystem_nqn).ok();
        eventually("the host connects", || connect().filter(|controller| !namespaces(controller).is_empty()))
    }

    pub(crate) fn connect_with_namespace(&self, gateway: u8, namespace: u32) -> Controller {
        let controller = self.connect(gateway);
        eventually("the path has the namespace", || namespaces(&controller).contains(&namespace).then_some(()));
        controller
    }
}

/// The port is the cluster's own, so that tests do not collide, on an address that no daemon uses.
fn address(cluster: &Cluster, gateway: u8) -> SocketAddr {
    (Ipv4Addr::new(127, 0, 44, gateway), cluster.at(8005).port()).into()
}

pub(crate) fn create_host(cluster: &Cluster, name: &str, flags: &str) -> Host {
    cluster.expect(0, &format!("host create {name} --nqn nqn.2014-08.com.example:{name} {flags}"));
    host(cluster, name)
}

pub(crate) fn host(cluster: &Cluster, name: &str) -> Host {
    let connection = cluster.json(&format!("host connect-command {name} -o json"));
    let text = |key: &str| connection[key].as_str().map(str::to_owned);
    let secret = text("host_secret");
    let controller_secret = text("controller_secret");
    Host { nqn: text("nqn").unwrap(), secret, controller_secret, digests: true, ..Host::default() }
}

pub(crate) fn namespaces(controller: &Controller) -> Vec<u32> {
    let list = controller.admin(Command::identify(2, 0)).unwrap().data;
    list.chunks(4).map(|id| u32::from_le_bytes(id.try_into().unwrap())).take_while(|id| *id != 0).collect()
}

/// Returns 1 for optimized, 2 for non-optimized and 3 for inaccessible.
pub(crate) fn ana_state(controller: &Controller) -> u8 {
    controller.admin(Command::get_log(0x0c, 64)).unwrap().data[32]
}

#[track_caller]
pub(crate) fn status<T>(result: Result<T, NvmeError>) -> u16 {
    match result {
        Ok(_) => 0,
        Err(NvmeError::Status(status)) => status,
        Err(error) => panic!("{error}"),
    }
}

/// Repeats a command after path errors, as a host does.
pub(crate) fn retrying<T>(mut command: impl FnMut() -> Result<T, NvmeError>) -> T {
    eventually("the path works", || match command() {
        Err(NvmeError::Status(0x300..0x400)) => None,
        result => Some(result.unwrap()),
    })
}
