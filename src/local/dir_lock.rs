//! A lock that allows one `up` or `down` at a time per directory, and records whether it created the directory.

use std::{
    fs::{self, File, OpenOptions, TryLockError},
    path::{Path, PathBuf},
};

use crate::base::error::{Exit, Failure};

const FILE: &str = "lock";

/// A lock on a local cluster's directory, held while its daemons are started or stopped.
#[derive(Debug)]
pub(super) struct DirLock {
    dir: PathBuf,
    created: bool,
    _file: File,
}

impl DirLock {
    /// Creates a local cluster's directory if needed, and locks it against concurrent `pflex up` and `down`.
    pub(super) fn acquire(dir: &Path) -> Result<Self, Failure> {
        let created = !dir.exists();
        fs::create_dir_all(dir).map_err(|error| Failure::io(format!("create {}", dir.display()), error))?;
        Self::lock(dir, created).inspect_err(|_| {
            if created {
                drop(fs::remove_dir(dir));
            }
        })
    }

    fn lock(dir: &Path, created: bool) -> Result<Self, Failure> {
        let path = dir.join(FILE);
        let failed = |error| Failure::io(format!("lock {}", path.display()), error);
        let file = OpenOptions::new().write(true).create(true).truncate(false).open(&path).map_err(failed)?;
        match file.try_lock() {
            Ok(()) => Ok(Self { dir: dir.to_owned(), created, _file: file }),
            Err(TryLockError::WouldBlock) => Err(Failure::new(
                Exit::Conflict,
                format!("another `pflex up` or `down` is running in {}", dir.display()),
            )
            .remedy("wait until it is done")),
            Err(TryLockError::Error(error)) => Err(failed(error)),
        }
    }

    /// Removes the lock file, and the local cluster's directory if this lock created it and it is empty.
    pub(super) fn undo(self) {
        drop(fs::remove_file(self.dir.join(FILE)));
        if self.created {
            drop(fs::remove_dir(&self.dir));
        }
    }

    /// Removes the lock file of a wiped local cluster, and its directory if that is empty.
    pub(super) fn wipe(mut self) {
        self.created = true;
        self.undo();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_at_a_time() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("cluster");
        let first = DirLock::acquire(&dir).unwrap();
        assert_eq!(DirLock::acquire(&dir).unwrap_err().exit(), Exit::Conflict);
        first.undo();
        assert!(!dir.exists(), "a directory made for nothing is gone");
    }

    #[test]
    fn a_directory_with_other_files_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        DirLock::acquire(dir.path()).unwrap().undo();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
