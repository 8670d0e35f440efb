//! Creates and destroys MDMs for membership changes and restores.
//!
//! An MDM's name stands for its slot: a host, its ports and a directory. A replacement reuses a slot under a new Raft
//! id, so any number of changes need only one spare slot. Callers end with the initial slots, which therefore stay
//! valid as the seed list of all daemons and commands.

use std::{fs, io, net::SocketAddr, path::Path};

use super::{Cluster, ClusterError, Process, Role, default_ports, failed};

impl Cluster {
    /// Returns the slot for one MDM more than the cluster started with.
    pub fn spare_mdm(&self) -> Process {
        Process { role: Role::Mdm, index: self.spec.mdm }
    }

    /// Kills an MDM if it is running, and erases its store. Returns the Raft id that it had.
    ///
    /// # Errors
    /// If the slot is empty, the process does not exit, or its files cannot be removed.
    pub fn destroy_mdm(&mut self, mdm: Process) -> Result<u64, ClusterError> {
        let id = self.mdm_id(mdm)?;
        self.mdm_ids.remove(&mdm);
        self.publish_mdms();
        self.erase_store(mdm)?;
        Ok(id)
    }

    /// Like [`Self::destroy_mdm`], but the MDM keeps its id and configuration, as a restore needs them.
    ///
    /// # Errors
    /// If the process does not exit, or its files cannot be removed.
    pub fn erase_store(&mut self, mdm: Process) -> Result<(), ClusterError> {
        match self.kill(mdm) {
            // An MDM exits by itself when it learns of its removal.
            Ok(()) | Err(ClusterError::NotRunning(_)) => self.expected.remove(&mdm),
            Err(error) => return Err(error),
        };
        let data = self.process_dir(mdm).join("data");
        empty(&data).map_err(failed(format!("empty {}", data.display())))
    }

    /// Starts a new MDM in an empty slot, where it waits to be added to the cluster. Returns its Raft id.
    ///
    /// # Errors
    /// If the cluster has no leader, or the MDM cannot be configured or started.
    pub fn create_mdm(&mut self, mdm: Process) -> Result<u64, ClusterError> {
        let status = self.wait_while_running(super::UP_TIMEOUT, || self.status())?;
        let cluster = &status["cluster_id"];
        let id = self.last_mdm_id + 1;
        let dir = self.process_dir(mdm);
        let pid = dir.join("pid");
        let data = dir.join("data");
        let seeds = self.mdm_seeds();
        let api = self.mdm_address(mdm);
        let raft = SocketAddr::new(api.ip(), api.port() + (default_ports::RAFT - default_ports::API));
        let text = format!(
            "cluster = {cluster}\nid = {id}\npid_file = {pid:?}\ndata_dir = {data:?}\n\
             [join]\napi = \"{api}\"\nraft = \"{raft}\"\nmdm = {seeds:?}\n"
        );
        fs::create_dir_all(&dir)
            .and_then(|()| fs::write(self.config_file(mdm), text))
            .map_err(failed(format!("configure {mdm}")))?;
        self.last_mdm_id = id;
        self.mdm_ids.insert(mdm, id);
        self.publish_mdms();
        self.start_one(mdm).map(|()| id)
    }

    /// Returns an MDM's Raft id.
    ///
    /// # Errors
    /// If the slot is empty.
    pub fn mdm_id(&self, mdm: Process) -> Result<u64, ClusterError> {
        self.mdm_ids.get(&mdm).copied().ok_or(ClusterError::NotRunning(mdm))
    }

    pub(super) fn mdm_with_id(&self, id: u64) -> Option<Process> {
        self.mdm_ids.iter().find(|(_, own)| **own == id).map(|(mdm, _)| *mdm)
    }

    /// Returns the API addresses of the initial slots.
    pub(super) fn mdm_seeds(&self) -> Vec<String> {
        (0..self.spec.mdm).map(|index| self.mdm_address(Process { role: Role::Mdm, index }).to_string()).collect()
    }
}

/// Removes a directory's contents. The directory itself stays, because it may be a mount point or a symbolic link.
fn empty(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() { fs::remove_dir_all(entry.path()) } else { fs::remove_file(entry.path()) }?;
    }
    Ok(())
}
