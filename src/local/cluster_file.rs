//! `cluster.toml`: describes the cluster in a directory of `pflex up`, so that the next `up` resumes it.
//!
//! ```toml
//! format = 2
//! cluster_id = "0b7c..."
//! complete = true
//! mdm = 3
//! sds = 3
//! sdc = 1
//! port_offset = 0
//! device_size_bytes = 17179869184
//! devices = 1
//! stores = ["91d2...", ...]
//! made = ["mdm1", "mdm2", ...]
//! ```
//! Optional keys are `otlp`, the collector's endpoint; `no_mgmt`; `old_layout`; `erasure`, the scheme of the first
//! pool; the table `grafana`, with its `engine` and `port`; `added_mdms`, the number of MDMs that joined the initial
//! ones; and `removed`, the directories of processes that were removed from the cluster.
//!
//! `made` lists the directories of the processes whose store was created. It never shrinks: a listed store that is
//! missing was lost, and a lost MDM store is never recreated (safety rule S18).
//!
//! Format 1 numbers directories from 0. A cluster keeps its original format and directories, so the build that created
//! it can still run it. A build that knows only format 1 must reject format 2: it would not find the first MDM's store
//! in `mdm0`, and would recreate it.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use pflex_common::{durable_file, net::Endpoint};
use pflex_erasure::Scheme;
use pflex_proto::ids::{ClusterId, StoreUuid};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{
    grafana::Grafana,
    layout::{Counts, DirectoryNumbering, Kind, Layout, Process},
    startup_plan::Plan,
};
use crate::base::error::{Exit, Failure, one_line};

/// The name of the file that describes a local cluster, within the cluster's directory.
pub(super) const FILE: &str = "cluster.toml";
/// The newest format of `cluster.toml` that this version knows, which new clusters get.
const FORMAT: u32 = 2;
/// The last format of `cluster.toml` in which the daemons' directories are numbered from 0.
const FORMAT_FROM_ZERO: u32 = 1;

/// The contents of `cluster.toml`, in which `pflex up` describes the local cluster that it created.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub(super) struct ClusterFile {
    format: u32,
    pub(super) cluster_id: ClusterId,
    /// Whether the first `pflex up` finished, including creating the pool and the demo volume.
    pub(super) complete: bool,
    mdm: u32,
    /// Each MDM that joins gets the next number, which is never reused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    added_mdms: Option<u32>,
    sds: u32,
    sdc: u32,
    pub(super) port_offset: u16,
    pub(super) device_size_bytes: u64,
    /// The number of devices of each storage server in the local cluster.
    #[serde(default = "one")]
    pub(super) devices: u32,
    /// The UUID of each MDM's store, in order, by which a replaced store is detected (safety rule S18). Recorded before
    /// any store is created, so that all configurations agree.
    pub(super) stores: Vec<StoreUuid>,
    made: BTreeSet<String>,
    /// The directories of processes that were removed from the cluster; `pflex up` no longer starts them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    removed: BTreeSet<String>,
    /// The OpenTelemetry collector endpoint last given with `pflex up --otlp`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) otlp: Option<String>,
    /// `pflex up --no-mgmt` was given, and no `--mgmt` since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) no_mgmt: bool,
    /// `pflex up --old-layout` was given.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) old_layout: bool,
    /// The `--erasure` of the first `pflex up`, which a later one needs if that was interrupted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    erasure: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) grafana: Option<Grafana>,
}

/// The devices per server of local clusters that were created before `pflex up --devices` existed.
const fn one() -> u32 {
    1
}

/// Only the format version of `cluster.toml`, the one part of a newer file that is safe to parse.
#[derive(Deserialize)]
struct FormatOnly {
    format: u32,
}

impl ClusterFile {
    /// Builds the `cluster.toml` of a new local cluster; `new_uuid` generates its cluster and store ids.
    pub(super) fn new(plan: &Plan, new_uuid: impl Fn() -> Uuid) -> Self {
        let Plan { counts: Counts { mdm, sds, sdc }, port_offset, device_size_bytes, devices, erasure } = *plan;
        Self {
            format: FORMAT,
            cluster_id: ClusterId(new_uuid()),
            complete: false,
            mdm,
            added_mdms: None,
            sds,
            sdc,
            port_offset,
            device_size_bytes,
            devices,
            stores: (0..mdm).map(|_| StoreUuid(new_uuid())).collect(),
            made: BTreeSet::new(),
            removed: BTreeSet::new(),
            otlp: None,
            no_mgmt: false,
            old_layout: false,
            erasure: erasure.map(|scheme| scheme.to_string()),
            grafana: None,
        }
    }

    pub(super) fn counts(&self) -> Counts {
        Counts { mdm: self.mdm.saturating_add(self.added_mdms.unwrap_or(0)), sds: self.sds, sdc: self.sdc }
    }

    pub(super) fn erasure(&self) -> Option<Scheme> {
        self.erasure.as_ref()?.parse().ok()
    }

    pub(super) fn set_counts(&mut self, counts: Counts) {
        self.sds = counts.sds;
        self.sdc = counts.sdc;
        self.added_mdms = counts.mdm.checked_sub(self.mdm).filter(|added| *added > 0);
    }

    /// Whether an MDM joins a running cluster, unlike those that the cluster began with.
    pub(super) const fn joins(&self, mdm: Process) -> bool {
        mdm.number > self.mdm
    }

    /// Returns the addresses of the MDMs that were not removed.
    pub(super) fn mdm_addresses(&self, layout: &Layout) -> Vec<Endpoint> {
        let mdms = layout.of_kind(Kind::Mdm, self.counts().mdm).filter(|mdm| !self.is_removed(*mdm));
        mdms.map(|mdm| layout.port(mdm, "client API")).collect()
    }

    /// Returns the file paths and ports of this local cluster, whose directory is `dir`.
    pub(super) fn layout(&self, dir: PathBuf) -> Layout {
        let directories =
            if self.format > FORMAT_FROM_ZERO { DirectoryNumbering::FromOne } else { DirectoryNumbering::FromZero };
        Layout::new(dir, self.port_offset, directories)
    }

    pub(super) fn is_created(&self, process: Process) -> bool {
        self.made.contains(&process.directory())
    }

    pub(super) fn set_created(&mut self, process: Process) {
        self.made.insert(process.directory());
    }

    /// Whether an earlier `pflex up` noticed that the process was removed from the cluster (`pflex sds remove`).
    pub(super) fn is_removed(&self, process: Process) -> bool {
        self.removed.contains(&process.directory())
    }

    pub(super) fn set_removed(&mut self, process: Process) {
        self.removed.insert(process.directory());
    }

    /// Loads a local cluster's description, `cluster.toml`, from `dir`; `None` if there is none.
    pub(super) fn load(dir: &Path) -> Result<Option<Self>, Failure> {
        let path = dir.join(FILE);
        let read = durable_file::read_if_exists(&path);
        let bytes = read.map_err(|error| Failure::io(&error, error.io().kind().into()).cause(error))?;
        bytes.map(|bytes| Self::parse(&path, &String::from_utf8_lossy(&bytes))).transpose()
    }

    fn parse(path: &Path, text: &str) -> Result<Self, Failure> {
        let damaged = |error: toml::de::Error| {
            Failure::new(Exit::Failed, format!("{} is damaged: {}", path.display(), one_line(error.message())))
                .remedy("restore the file, or remove the whole directory if its data is not needed")
        };
        let FormatOnly { format } = toml::from_str(text).map_err(damaged)?;
        if format > FORMAT {
            return Err(Failure::new(
                Exit::Conflict,
                format!(
                    "{} has format {format}, this version reads up to {FORMAT}: a newer pflex wrote it",
                    path.display()
                ),
            )
            .remedy("use the pflex release that wrote it, or give another --dir"));
        }
        let cluster_file: Self = toml::from_str(text).map_err(damaged)?;
        if cluster_file.stores.len() != cluster_file.mdm as usize {
            return Err(damaged(serde::de::Error::custom("`stores` does not name one store for each MDM")));
        }
        if let Some(Err(unknown)) = cluster_file.erasure.as_deref().map(str::parse::<Scheme>) {
            return Err(damaged(serde::de::Error::custom(unknown)));
        }
        Ok(cluster_file)
    }

    pub(super) fn save(&self, dir: &Path) -> Result<(), Failure> {
        let text = toml::to_string(self).expect("the cluster file serializes to TOML");
        durable_file::replace(&dir.join(FILE), text.as_bytes())
            .map_err(|error| Failure::io(&error, error.io().kind().into()).cause(error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local::layout::Kind;

    fn sample_file() -> ClusterFile {
        let counts = Counts { mdm: 3, sds: 2, sdc: 1 };
        let plan = Plan { counts, port_offset: 5, device_size_bytes: 1 << 30, devices: 2, erasure: "2+1".parse().ok() };
        ClusterFile::new(&plan, Uuid::new_v4)
    }

    #[test]
    fn what_was_saved_is_loaded() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(ClusterFile::load(dir.path()).unwrap(), None);
        let mut cluster_file = sample_file();
        let layout = cluster_file.layout(dir.path().to_owned());
        cluster_file.set_created(layout.process(Kind::Sds, 2));
        cluster_file.otlp = Some("http://collector:4317".to_owned());
        cluster_file.save(dir.path()).unwrap();
        let loaded = ClusterFile::load(dir.path()).unwrap().unwrap();
        assert_eq!(loaded, cluster_file);
        assert!(loaded.is_created(layout.process(Kind::Sds, 2)));
        assert!(!loaded.is_created(layout.process(Kind::Mdm, 1)));
    }

    /// Uses a `cluster.toml` as written by builds that knew only format 1.
    #[test]
    fn a_cluster_of_format_1_keeps_its_directories_and_its_format() {
        let dir = tempfile::tempdir().unwrap();
        let text = "format = 1\ncluster_id = \"0b7c2ad0-0000-4000-8000-000000000001\"\ncomplete = true\nmdm = 1\nsds = 2\n\
                    sdc = 1\nport_offset = 0\ndevice_size_bytes = 1073741824\n\
                    stores = [\"0b7c2ad0-0000-4000-8000-000000000002\"]\nmade = [\"mdm0\", \"sdc0\", \"sds0\"]\n";
        std::fs::write(dir.path().join(FILE), text).unwrap();
        let mut cluster_file = ClusterFile::load(dir.path()).unwrap().unwrap();
        let layout = cluster_file.layout(dir.path().to_owned());
        let made = |cluster_file: &ClusterFile| {
            let all = layout.processes(cluster_file.counts());
            all.into_iter().filter(|process| cluster_file.is_created(*process)).map(Process::name).collect::<Vec<_>>()
        };
        assert_eq!(made(&cluster_file), ["mdm1", "sds1", "sdc1"]);
        cluster_file.set_created(layout.process(Kind::Sds, 2));
        cluster_file.save(dir.path()).unwrap();
        let written = std::fs::read_to_string(dir.path().join(FILE)).unwrap();
        assert!(written.starts_with("format = 1\n") && written.contains("\"sds1\""), "{written}");
        assert_eq!(made(&ClusterFile::load(dir.path()).unwrap().unwrap()), ["mdm1", "sds1", "sds2", "sdc1"]);
    }

    #[test]
    fn a_newer_format_is_refused_by_number_whatever_else_it_says() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(FILE), "format = 9\nsomething = \"new\"\n").unwrap();
        let failure = ClusterFile::load(dir.path()).unwrap_err();
        assert_eq!(failure.exit(), Exit::Conflict);
        assert!(failure.to_string().contains("has format 9, this version reads up to 2"), "{failure}");
    }

    #[test]
    fn a_corrupt_file_is_not_treated_as_an_empty_directory() {
        let dir = tempfile::tempdir().unwrap();
        for text in ["", "format = 1\n", "\u{0}\u{0}", "format = \"x\""] {
            std::fs::write(dir.path().join(FILE), text).unwrap();
            assert!(ClusterFile::load(dir.path()).is_err(), "{text:?}");
        }
    }
}
