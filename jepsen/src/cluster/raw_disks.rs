//! The simulated disks of a test cluster's servers.

use std::{fs::File, io::Write as _, sync::Arc};

use super::{Cluster, ClusterError, Process, failed};
use crate::raw_disk::RawDisk;

/// Discards are rare, so a busy disk's image grows to this size.
const DISK_BYTES: u64 = 2 << 30;

impl Cluster {
    /// Gives a server a blank disk, which it formats at its next start or reload. An empty `pool` is the first one.
    pub(crate) fn add_raw_disk(&mut self, server: Process, name: &str, pool: &str) -> Result<(), ClusterError> {
        let what = format!("give {server} the disk {name}");
        let disk = RawDisk::create(&self.process_dir(server), name, DISK_BYTES).map_err(failed(&what))?;
        let entry = format!("[[device]]\npath = {:?}\nformat_if_blank = true\npool = {pool:?}\n", disk.path());
        self.raw_disks.push((server, Arc::new(disk)));
        let config = File::options().append(true).open(self.config_file(server));
        config.and_then(|mut config| config.write_all(entry.as_bytes())).map_err(failed(what))
    }

    /// Returns the simulated disks with their servers, in the order of their creation.
    pub(crate) fn raw_disks(&self) -> Vec<(Process, Arc<RawDisk>)> {
        self.raw_disks.clone()
    }
}
