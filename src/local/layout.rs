//! The names, directories and ports of a local cluster's processes. Pure.
//!
//! A process and its directory are named after its cluster object, numbered from 1: `sds1/` holds server `sds1`.
//! Clusters created by older builds number their directories from 0. Ports are those of "Processes and ports" in
//! docs/dev/architecture.md plus the offset.

use std::{
    fmt,
    path::{Path, PathBuf},
};

use pflex_common::net::Endpoint;
pub(crate) use pflex_mdm_core::state::model::Kind;

use crate::base::error::{Exit, Failure};

/// The address of all listeners: the cluster of `up` is local to one host, and unencrypted.
pub(crate) const HOST: &str = "127.0.0.1";
/// The most servers in a local cluster. Their port ranges start at 9100, 9200 and 9700, so more would collide.
pub(super) const MAX_SERVERS: u32 = 100;
/// The most clients in a local cluster; with more, their ports would collide with those of the servers.
pub(super) const MAX_CLIENTS: u32 = 100;
/// The highest port that a local cluster uses; `--port-offset` must leave room for it.
const HIGHEST_PORT: u16 = 9_799;
/// The largest `pflex up --port-offset` that keeps all ports of a local cluster valid.
pub(super) const MAX_OFFSET: u16 = u16::MAX - HIGHEST_PORT;

/// Whether the daemons' directories of a local cluster are numbered from 1 or, by older builds, from 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum DirectoryNumbering {
    /// A local cluster numbers its daemons' directories from 1: `sds1/` holds server `sds1`.
    FromOne,
    /// A local cluster from an older build numbers its daemons' directories from 0: `sds0/` holds server `sds1`.
    FromZero,
}

/// One daemon of the single-host cluster that `pflex up` runs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Process {
    pub(super) kind: Kind,
    /// The daemon's number among the local cluster's daemons of its kind, counted from 1.
    pub(super) number: u32,
    directories: DirectoryNumbering,
}

impl Process {
    /// Returns the name under which the cluster knows this daemon, like `sds1`.
    pub(super) fn name(self) -> String {
        format!("{}{}", self.kind, self.number)
    }

    /// Returns the name of the daemon's subdirectory in the local cluster's directory.
    pub(super) fn directory(self) -> String {
        match self.directories {
            DirectoryNumbering::FromOne => self.name(),
            DirectoryNumbering::FromZero => format!("{}{}", self.kind, self.number - 1),
        }
    }
}

/// Shows a local daemon's name, and its directory if that is named differently.
impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name())?;
        match self.directories {
            DirectoryNumbering::FromOne => Ok(()),
            DirectoryNumbering::FromZero => write!(f, " (in {}/)", self.directory()),
        }
    }
}

/// How many MDMs, servers and clients a local cluster has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Counts {
    pub(super) mdm: u32,
    pub(super) sds: u32,
    pub(super) sdc: u32,
}

/// The file paths and ports of a local cluster that `pflex up` runs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Layout {
    dir: PathBuf,
    port_offset: u16,
    directories: DirectoryNumbering,
}

impl Layout {
    /// Describes a local cluster in `dir`. The caller must have checked `port_offset` against [`MAX_OFFSET`].
    pub(super) fn new(dir: PathBuf, port_offset: u16, directories: DirectoryNumbering) -> Self {
        Self { dir, port_offset, directories }
    }

    /// Returns the local cluster's daemon of this kind and number, counted from 1.
    pub(super) fn process(&self, kind: Kind, number: u32) -> Process {
        Process { kind, number, directories: self.directories }
    }

    pub(super) fn of_kind(&self, kind: Kind, count: u32) -> impl Iterator<Item = Process> {
        (1..=count).map(move |number| self.process(kind, number))
    }

    /// The local cluster's MDMs, servers and clients, in the order in which they are started.
    pub(super) fn processes(&self, counts: Counts) -> Vec<Process> {
        let mdms = self.of_kind(Kind::Mdm, counts.mdm);
        mdms.chain(self.of_kind(Kind::Sds, counts.sds)).chain(self.of_kind(Kind::Sdc, counts.sdc)).collect()
    }

    /// Returns the local cluster's web console, which the health checks of `pflex up` do not include.
    pub(super) fn console(&self) -> Process {
        self.process(Kind::Mgmt, 1)
    }

    /// The local cluster's MDMs, servers and clients, and also its web console.
    pub(super) fn with_console(&self, counts: Counts) -> Vec<Process> {
        let mut processes = self.processes(counts);
        processes.push(self.console());
        processes
    }

    /// Returns a warning if the daemons' directories are numbered from 0 while their names count from 1.
    pub(super) fn warning(&self) -> Option<String> {
        match self.directories {
            DirectoryNumbering::FromOne => None,
            DirectoryNumbering::FromZero => {
                let dir = self.dir.display();
                Some(format!(
                    "{dir} numbers its directories from 0: {dir}/sds0 holds server sds1, {dir}/sds1 holds sds2"
                ))
            }
        }
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn process_dir(&self, process: Process) -> PathBuf {
        self.dir.join(process.directory())
    }

    pub(super) fn config_file(&self, process: Process) -> PathBuf {
        self.process_dir(process).join("config.toml")
    }

    pub(super) fn pid_file(&self, process: Process) -> PathBuf {
        self.process_dir(process).join("pid")
    }

    pub(super) fn log_file(&self, process: Process) -> PathBuf {
        self.process_dir(process).join("log")
    }

    pub(super) fn data_dir(&self, process: Process) -> PathBuf {
        self.process_dir(process).join("data")
    }

    /// The path of the sparse file that serves as a device of a local cluster's storage server.
    pub(super) fn device_file(&self, process: Process, number: u32) -> PathBuf {
        self.process_dir(process).join(format!("device{number}"))
    }

    /// The unix socket of an SDC's NBD server.
    pub(super) fn nbd_socket(&self, process: Process) -> PathBuf {
        self.process_dir(process).join("nbd.sock")
    }

    /// The ports on which a local cluster's daemon listens, with what each is for.
    pub(super) fn ports(&self, process: Process) -> Vec<(&'static str, Endpoint)> {
        let spread: &[(&'static str, u16, u16)] = match process.kind {
            Kind::Mdm => &[("client API", 8001, 10), ("Raft", 8002, 10)],
            Kind::Sds => &[("data", 9700, 1), ("control", 9100, 1), ("management", 9200, 1)],
            Kind::Sdc => &[("control", 8003, 10), ("management", 8004, 10), ("NBD", 8005, 10)],
            Kind::Mgmt => &[("console", 5000, 1)],
        };
        let port = |base: u16, step: u16| base + step * (process.number - 1) as u16 + self.port_offset;
        spread.iter().map(|(plane, base, step)| (*plane, Endpoint::new(HOST, port(*base, *step)))).collect()
    }

    /// Returns the named port of a local cluster's daemon. Panics if this kind of daemon has no such port.
    pub(super) fn port(&self, process: Process, plane: &str) -> Endpoint {
        let ports = self.ports(process);
        let found = ports.into_iter().find(|(name, _)| *name == plane);
        found.map(|(_, endpoint)| endpoint).expect("callers only request ports that this kind of daemon has")
    }

    /// The client API address of each MDM of the local cluster.
    pub(super) fn mdm_members(&self, count: u32) -> Vec<Endpoint> {
        self.of_kind(Kind::Mdm, count).map(|process| self.port(process, "client API")).collect()
    }

    /// The NBD URI at which the local cluster's first storage client exports a volume.
    pub(super) fn nbd_uri(&self, volume: &str) -> String {
        format!("nbd://{}/{volume}", self.port(self.process(Kind::Sdc, 1), "NBD"))
    }
}

/// Rejects daemon counts that a local cluster does not support.
pub(super) fn check_counts(counts: Counts) -> Result<Counts, Failure> {
    let usage = |what: String, remedy: &str| Err(Failure::new(Exit::Usage, what).remedy(remedy));
    if ![1, 3, 5].contains(&counts.mdm) {
        return usage(format!("--mdm {}: a quorum has 1, 3 or 5 members (MDMs)", counts.mdm), "give one of these");
    }
    if counts.sds == 0 || counts.sds > MAX_SERVERS {
        return usage(format!("--sds {}: a local cluster has 1 to {MAX_SERVERS} servers", counts.sds), "give fewer");
    }
    if counts.sdc > MAX_CLIENTS {
        return usage(format!("--sdc {}: a local cluster has at most {MAX_CLIENTS} clients", counts.sdc), "give fewer");
    }
    Ok(counts)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const LARGEST: Counts = Counts { mdm: 5, sds: MAX_SERVERS, sdc: MAX_CLIENTS };

    #[test]
    fn ports_are_those_of_the_architecture() {
        for directories in [DirectoryNumbering::FromOne, DirectoryNumbering::FromZero] {
            let layout = Layout::new("/d".into(), 0, directories);
            let ports = |kind, number| {
                layout.ports(layout.process(kind, number)).iter().map(|(_, at)| at.port()).collect::<Vec<_>>()
            };
            assert_eq!(ports(Kind::Mdm, 3), [8021, 8022]);
            assert_eq!(ports(Kind::Sds, 2), [9701, 9101, 9201]);
            assert_eq!(ports(Kind::Sdc, 1), [8003, 8004, 8005]);
            assert_eq!(layout.nbd_uri("demo"), "nbd://127.0.0.1:8005/demo");
        }
    }

    #[test]
    fn no_two_processes_share_a_port_and_the_offset_fits() {
        let layout = Layout::new("/d".into(), MAX_OFFSET, DirectoryNumbering::FromOne);
        let all: Vec<_> = layout.processes(LARGEST).into_iter().flat_map(|process| layout.ports(process)).collect();
        let distinct: BTreeSet<_> = all.iter().map(|(_, endpoint)| endpoint.port()).collect();
        assert_eq!(all.len(), distinct.len());
        assert_eq!(distinct.last(), Some(&u16::MAX));
    }

    #[test]
    fn a_process_and_its_directory_have_one_name() {
        let counts = Counts { mdm: 1, sds: 2, sdc: 1 };
        let layout = Layout::new("/d".into(), 0, DirectoryNumbering::FromOne);
        let processes = layout.processes(counts);
        assert_eq!(processes.iter().map(ToString::to_string).collect::<Vec<_>>(), ["mdm1", "sds1", "sds2", "sdc1"]);
        assert!(processes.iter().all(|process| layout.process_dir(*process) == Path::new("/d").join(process.name())));
        assert_eq!(layout.warning(), None);
    }

    #[test]
    fn zero_based_directories_are_shown_with_the_process_name() {
        let layout = Layout::new("/d".into(), 0, DirectoryNumbering::FromZero);
        let second = layout.process(Kind::Sds, 2);
        assert_eq!((second.name(), second.to_string()), ("sds2".into(), "sds2 (in sds1/)".into()));
        assert_eq!(layout.process_dir(second), Path::new("/d/sds1"));
        assert!(layout.warning().unwrap().contains("/d/sds1 holds sds2"));
    }

    #[test]
    fn impossible_counts_are_usage_errors() {
        assert!(check_counts(LARGEST).is_ok());
        for (mdm, sds, sdc) in [(2, 3, 1), (0, 3, 1), (3, 0, 1), (3, 101, 1), (3, 3, 101)] {
            assert_eq!(check_counts(Counts { mdm, sds, sdc }).unwrap_err().exit(), Exit::Usage);
        }
    }
}
