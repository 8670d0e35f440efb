//! Sets up a cluster with one host (network namespace) per process, using configuration files like the samples in
//! `deploy/` and an operator's commands. Commands run on an additional admin host, which stays with the cluster.

use std::{
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
};

use super::{Cluster, ClusterError, OtlpRelay, Process, Role, UP_TIMEOUT, default_ports, failed, links::Link};
use crate::network::{Host, Network, PacketAction, Rule};

const SOCKET: &str = "nbd";
const DEVICE: &str = "device";
/// The size of each device. The file is sparse, so it uses only the space that is written.
const DEVICE_BYTES: u64 = 4 << 30;
/// The last line of a `[[device]]` entry whose metadata goes to `sds_local.db`.
const OLD_LAYOUT: &str = "self_contained = false\n";

impl Cluster {
    /// Creates a simulated host (a network namespace) for each process and bootstraps the test cluster on them.
    pub(super) fn bootstrap_on_hosts(&mut self) -> Result<(), ClusterError> {
        let processes = self.processes();
        let names = self.all_slots().iter().map(ToString::to_string).chain(["admin".to_owned()]).collect();
        let network = Network::create(names)?;
        if let Some(url) = &self.spec.otlp {
            let hosts: Vec<_> = self.all_slots().into_iter().map(|process| self.host(process)).collect();
            self.otlp_relay = Some(OtlpRelay::start(url, &network, &hosts)?);
        }
        self.network = Some(network);
        let cluster = random_uuid()?;
        let features = self.spec.features;
        let key_setting = if features.encrypted { self.create_key_file()? } else { String::new() };
        for &process in &processes {
            let dir = self.process_dir(process);
            fs::create_dir_all(&dir).map_err(failed(format!("create {}", dir.display())))?;
            let file = self.config_file(process);
            let mut text = config(process, &processes, cluster.trim(), &dir);
            if process.role == Role::Sdc {
                text.push_str(&key_setting);
            }
            if process.role == Role::Sds && !features.raw {
                text.push_str(&format!("[[device]]\npath = {:?}\nsize_bytes = {DEVICE_BYTES}\n", dir.join(DEVICE)));
            }
            if process.role == Role::Sds && (features.converted || features.keeps_old_layout(process)) {
                text.push_str(OLD_LAYOUT);
            }
            fs::write(&file, text).map_err(failed(format!("write {}", file.display())))?;
            if process.role == Role::Sds && features.raw {
                self.add_raw_disk(process, DEVICE, "")?;
            }
        }
        let of = |role| processes.iter().copied().filter(move |process| process.role == role);
        for mdm in of(Role::Mdm) {
            self.expect("cluster init --config", &[&self.config_file(mdm).display().to_string()])?;
        }
        of(Role::Mdm).try_for_each(|mdm| self.start_one(mdm))?;
        self.expect("domain create default --timeout 60s", &[])?;
        for one in of(Role::Sds).chain(of(Role::Sdc)) {
            let domain: &[&str] = if one.role == Role::Sds { &["--domain", "default"] } else { &[] };
            self.expect(&format!("{} add {}", one.role, one), domain)?;
            self.start_one(one)?;
        }
        // Wait for all devices: a new pool places its PGs on the devices that exist at that time.
        self.wait_while_running(UP_TIMEOUT, || match self.expect("device list -o name", &[]) {
            Ok(devices) if devices.lines().count() == of(Role::Sds).count() => Ok(()),
            Ok(devices) => {
                Err(failed(format!("wait for all devices, not only: {devices}"))(std::io::ErrorKind::TimedOut.into()))
            }
            Err(error) => Err(error),
        })?;
        if features.tls {
            self.secure()?;
        }
        let policy = if features.writeback { "writeback" } else { "sync" };
        let coding = features.erasure.map(|scheme| format!("--erasure {scheme}")).unwrap_or_default();
        self.expect(&format!("pool create default --domain default {coding} --write-policy"), &[policy])?;
        self.wait_while_running(UP_TIMEOUT, || self.health())
    }

    /// Breaks these links, and heals all others.
    ///
    /// # Errors
    /// If the processes have no hosts of their own, or the firewall rules cannot be applied.
    pub fn set_broken(&self, links: &[Link]) -> Result<(), ClusterError> {
        let network = self.network.as_ref().ok_or(ClusterError::NoHosts)?;
        let rules: Vec<_> = links
            .iter()
            .map(|link| Rule {
                from: self.host(link.from),
                to: self.host(link.to),
                port: link.port,
                action: link.action,
            })
            .collect();
        Ok(network.set_rules(&rules)?)
    }

    /// Cuts the hosts of these processes off from all others, the admin host too, and heals all other links.
    ///
    /// # Errors
    /// As for [`Self::set_broken`].
    pub fn isolate(&self, processes: &[Process], action: PacketAction) -> Result<(), ClusterError> {
        let network = self.network.as_ref().ok_or(ClusterError::NoHosts)?;
        let is_inside = |host: &Host| processes.iter().any(|process| self.host(*process) == *host);
        let hosts = || (0..=self.admin_host().0).map(Host);
        let rules = hosts().flat_map(|from| hosts().map(move |to| Rule { from, to, port: None, action }));
        let rules: Vec<_> = rules.filter(|rule| is_inside(&rule.from) != is_inside(&rule.to)).collect();
        Ok(network.set_rules(&rules)?)
    }

    /// Heals all links. Does nothing on a single host.
    ///
    /// # Errors
    /// If the firewall rules cannot be applied.
    pub fn heal(&self) -> Result<(), ClusterError> {
        if self.network.is_some() { self.set_broken(&[]) } else { Ok(()) }
    }

    pub(super) fn host(&self, process: Process) -> Host {
        host(process, &self.all_slots())
    }

    /// Returns an SDC's NBD unix socket, which is reachable from outside the network namespaces.
    pub(super) fn nbd_socket(&self, index: u32) -> PathBuf {
        self.process_dir(Process { role: Role::Sdc, index }).join(SOCKET)
    }
}

/// Returns a process's host in the test network, whose hosts are created in the order of the processes.
fn host(process: Process, all: &[Process]) -> Host {
    Host(all.iter().position(|one| *one == process).expect("the process belongs to the cluster") as u8)
}

fn members(all: &[Process]) -> Vec<String> {
    let mdms = all.iter().filter(|process| process.role == Role::Mdm);
    mdms.map(|mdm| format!("{}:{}", host(*mdm, all).address(), default_ports::API)).collect()
}

/// Returns the configuration file of one process, without devices. Relative paths resolve against the process's directory.
fn config(process: Process, all: &[Process], cluster: &str, dir: &Path) -> String {
    let address = host(process, all).address();
    let path = |name: &str| dir.join(name).display().to_string();
    let pid = path("pid");
    let data = path("data");
    let at = |names: &[(&str, u16)]| {
        names.iter().map(|(name, port)| format!("{name} = \"{address}:{port}\"\n")).collect::<String>()
    };
    let common = |ports: &[(&str, u16)]| {
        let name = process.to_string();
        let mdms = members(all);
        format!("name = {name:?}\nmdm = {mdms:?}\npid_file = {pid:?}\ndata_dir = {data:?}\n{}", at(ports))
    };
    match process.role {
        Role::Mdm => {
            let mut text =
                format!("cluster = {cluster:?}\nid = {}\npid_file = {pid:?}\ndata_dir = {data:?}\n", process.index + 1);
            for mdm in all.iter().filter(|process| process.role == Role::Mdm) {
                let id = mdm.index + 1;
                let address = host(*mdm, all).address();
                write!(
                    text,
                    "[[members]]\nid = {id}\napi = \"{address}:{}\"\nraft = \"{address}:{}\"\n\
                     store = \"00000000-0000-4000-8000-{id:012}\"\n",
                    default_ports::API,
                    default_ports::RAFT
                )
                .expect("writing to a string does not fail");
            }
            text
        }
        Role::Sds => {
            let ports = [
                ("data", default_ports::DATA),
                ("control", default_ports::SDS_CONTROL),
                ("management", default_ports::SDS_MANAGEMENT),
            ];
            common(&ports)
        }
        Role::Sdc => {
            let ports = [
                ("control", default_ports::SDC_CONTROL),
                ("management", default_ports::SDC_MANAGEMENT),
                ("nbd", default_ports::NBD),
            ];
            // Relative to the working directory, because the length of a unix socket path is limited.
            format!("{}nbd_socket = {SOCKET:?}\n", common(&ports))
        }
    }
}

fn random_uuid() -> Result<String, ClusterError> {
    let path = "/proc/sys/kernel/random/uuid";
    fs::read_to_string(path).map_err(failed(format!("read {path}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_process_listens_on_its_own_host_and_knows_all_mdms() {
        let of = |role, count| (0..count).map(move |index| Process { role, index });
        let all: Vec<_> = of(Role::Mdm, 3).chain(of(Role::Sds, 2)).chain(of(Role::Sdc, 1)).collect();
        let text = |process| config(process, &all, "c", Path::new("/x"));
        let mdms = r#"mdm = ["10.77.0.1:8001", "10.77.0.2:8001", "10.77.0.3:8001"]"#;
        let sds = text(Process { role: Role::Sds, index: 1 });
        assert!(sds.contains("name = \"sds2\"") && sds.contains(mdms), "{sds}");
        assert!(sds.contains("data = \"10.77.0.5:9700\"") && sds.contains("data_dir = \"/x/data\""), "{sds}");
        let sdc = text(Process { role: Role::Sdc, index: 0 });
        assert!(sdc.contains(mdms) && sdc.contains("nbd_socket = \"nbd\""), "{sdc}");
        let mdm = text(Process { role: Role::Mdm, index: 2 });
        assert!(mdm.starts_with("cluster = \"c\"\nid = 3\n") && mdm.matches("[[members]]").count() == 3, "{mdm}");
        assert!(mdm.contains("raft = \"10.77.0.3:8002\""), "{mdm}");
    }
}
