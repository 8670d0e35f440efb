//! Gives each MDM and server a file system of its own, in `disks/` of the cluster's directory.
//!
//! The data directory and the device files move there, and symbolic links take their place, so the configuration stays
//! valid. Logs stay outside.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    fs,
    os::unix::fs::symlink,
    path::Path,
    rc::{Rc, Weak},
};

use super::{TIMEOUT, device_file, failed, file_system::FileSystem};
use crate::cluster::{Cluster, ClusterError, Process, Role};

/// The sizes of the file systems. With four servers and five MDMs they add up to less than 10 GiB.
const SERVER_BYTES: u64 = 2 << 30;
const MDM_BYTES: u64 = 400 << 20;
const DATA: &str = "data";

thread_local! {
    /// The file systems of the run on this thread. Its nemeses are created separately, but must share them.
    static SHARED: RefCell<Weak<RefCell<Disks>>> = const { RefCell::new(Weak::new()) };
}

/// The file systems of a cluster's MDMs and servers.
#[derive(Debug, Default)]
pub(in crate::chaos::nemeses) struct Disks(BTreeMap<Process, FileSystem>);

impl Disks {
    /// Returns the run's file systems, and creates them on the first call.
    pub(in crate::chaos::nemeses) fn shared(cluster: &mut Cluster) -> Result<Rc<RefCell<Self>>, ClusterError> {
        let disks = SHARED.with_borrow(Weak::upgrade).unwrap_or_default();
        SHARED.set(Rc::downgrade(&disks));
        disks.borrow_mut().update(cluster)?;
        Ok(disks)
    }

    /// Follows membership changes and restores: deletes the file systems of removed MDMs, and restarts each process
    /// whose data is not on its own file system yet. The cluster is healthy afterwards.
    pub(in crate::chaos::nemeses) fn update(&mut self, cluster: &mut Cluster) -> Result<(), ClusterError> {
        let mut processes = cluster.processes();
        let is_moved = |process: &Process| cluster.process_dir(*process).join(DATA).is_symlink();
        for (process, disk) in self.0.extract_if(.., |process, _| !processes.contains(process)) {
            disk.delete()?;
            let data = cluster.process_dir(process).join(DATA);
            if data.is_symlink() {
                fs::remove_file(&data).map_err(failed(format!("remove {}", data.display())))?;
            }
        }

        processes.retain(|process| process.role != Role::Sdc && !is_moved(process));
        if processes.is_empty() {
            return Ok(());
        }
        processes.iter().try_for_each(|process| cluster.kill(*process))?;
        processes.iter().try_for_each(|process| self.move_data(cluster, *process))?;
        processes.iter().try_for_each(|process| cluster.start_one(*process))?;
        cluster.wait_until_healthy(TIMEOUT, &|| false)
    }

    /// Returns the file system of an MDM or server that existed at the last [`Self::update`].
    pub(in crate::chaos::nemeses) fn of(&self, process: Process) -> &FileSystem {
        self.0.get(&process).expect("every round begins with an update")
    }

    fn move_data(&mut self, cluster: &Cluster, process: Process) -> Result<(), ClusterError> {
        let dir = cluster.process_dir(process);
        // If the link was replaced with a new data directory, the old file system is of no use.
        self.0.remove(&process).map(FileSystem::delete).transpose()?;
        let bytes = if process.role == Role::Mdm { MDM_BYTES } else { SERVER_BYTES };
        let disk = FileSystem::create(&cluster.dir().join("disks").join(process.to_string()), bytes, &dir)?;
        move_onto(&disk, &dir.join(DATA), false)?;
        if process.role == Role::Sds {
            let device = device_file::path(cluster, process)?;
            move_onto(&disk, &device, true)?;
            // The server relies on its journal being fully allocated.
            move_onto(&disk, &device.with_extension("journal"), false)?;
        }
        self.0.insert(process, disk);
        Ok(())
    }
}

/// Moves a file or directory onto a file system, and leaves a symbolic link.
fn move_onto(disk: &FileSystem, path: &Path, sparse: bool) -> Result<(), ClusterError> {
    disk.copy_in(path, sparse)?;
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    let copy = disk.path().join(path.file_name().expect("the path ends with a name"));
    removed.and_then(|()| symlink(copy, path)).map_err(failed(format!("replace {} with a link", path.display())))
}
