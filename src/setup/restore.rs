//! `pflex setup init --restore`: creates the first MDM from a data disk, after all hosts were reinstalled.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use pflex_common::net::{Dial as _, Endpoint};
use pflex_proto::{ids::ClusterId, pb::ClusterMap};

use super::{block_on, disks::survey, installation::Installation};
use crate::{
    base::{
        error::{Exit, Failure},
        role::Role,
    },
    connection::{
        session::{Freshness, Session},
        status::fetch_status,
    },
    daemon::{DiskCatalog, join_flags::is_disk},
};

/// Covers one lost SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The disk from which a cluster is restored.
pub(super) struct Origin {
    path: PathBuf,
    pub(super) cluster: ClusterId,
}

impl Origin {
    /// Chooses the disk with the newest catalog, and fails if a server of its cluster still runs. Changes nothing.
    pub(super) fn find(disks: &[PathBuf]) -> Result<Self, Failure> {
        let refused = |why: &dyn std::fmt::Display| Failure::new(Exit::Conflict, format!("--restore: {why}"));
        let Some(catalog) = DiskCatalog::newest(disks) else {
            let mut used = disks.iter().filter(|path| survey::device_on(path).is_some());
            let error = used.find_map(|path| DiskCatalog::read(path).err());
            return Err(error.map_or_else(|| refused(&"no --device holds data of a cluster"), |error| refused(&error)));
        };
        let cluster = ClusterId::from_slice(&catalog.map.cluster_id).map_err(|error| refused(&error))?;
        block_on(check_all_down(&catalog.map))?;
        Ok(Self { path: catalog.disk, cluster })
    }

    /// Creates the store and the configuration of an MDM at `address`.
    pub(super) fn restore(&self, installation: &Installation, address: &str) -> Result<(), Failure> {
        if let Installation::Services(account) = installation
            && is_disk(&self.path)
        {
            let failed = |error| Failure::io(format!("change the owner of {}", self.path.display()), error);
            account.chown(&self.path).map_err(failed)?;
        }
        // The configuration gets its name last. Under this one, it marks the store of a failed run, which never served.
        let dir = installation.data_dir(Role::Mdm);
        let config = dir.join("mdm.toml.restoring");
        let failed = |error| Failure::io("restore the MDM", error);
        if config.exists() {
            remove_all_in(&dir, &config).map_err(failed)?;
        }
        let path = |flag, path: &Path| format!("--{flag}={}", path.display());
        let mut words = ["cluster", "restore", "--from-servers", "--for-service", "--yes"].map(String::from).to_vec();
        words.extend([format!("--address={address}"), path("device", &self.path), path("config", &config)]);
        installation.enrol(Role::Mdm, &words, None)?;
        fs::rename(&config, dir.join("mdm.toml")).map_err(failed)?;
        installation.has(Role::Mdm).map(drop)
    }
}

/// Keeps a running cluster from losing names to `--restore`.
pub(super) async fn check_recovering(session: &Session) -> Result<(), Failure> {
    if fetch_status(session, Freshness::Linearizable).await?.recovering {
        return Ok(());
    }
    Err(Failure::new(Exit::Conflict, "--restore: this host's MDM already serves a cluster").remedy("leave it out"))
}

/// Keeps `dir`, which may be a mount point.
fn remove_all_in(dir: &Path, last: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        match entry? {
            entry if entry.file_type()?.is_dir() => fs::remove_dir_all(entry.path())?,
            entry if entry.path() != last => fs::remove_file(entry.path())?,
            _ => {}
        }
    }
    fs::remove_file(last)
}

/// A restore beside a running cluster would take this host's disks from it for good (safety rule S39).
async fn check_all_down(catalog: &ClusterMap) -> Result<(), Failure> {
    let answers = catalog.sds.iter().map(async |sds| {
        let endpoint: Endpoint = sds.addresses.as_ref()?.data.parse().ok()?;
        tokio::time::timeout(CONNECT_TIMEOUT, endpoint.connect()).await.ok()?.ok()?;
        Some(format!("--restore: the cluster's server {} still runs, at {endpoint}", sds.name))
    });
    match futures::future::join_all(answers).await.into_iter().flatten().next() {
        Some(why) => Err(Failure::new(Exit::Conflict, why)
            .remedy("use `pflex setup join`; if only the MDMs are lost, see guides/mdm-backup-and-restore.md")),
        None => Ok(()),
    }
}
