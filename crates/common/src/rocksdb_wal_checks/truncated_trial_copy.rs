//! A trial copy of a database with its torn logs truncated, used to find out which writes would survive. Only those
//! logs are copied; the other files are hard-linked.

use std::{
    fs::{self, File},
    io::{self, Read as _},
    path::{Path, PathBuf},
};

use super::{WalError, find_torn_tail::TornLog};

/// A temporary copy of a database on which log truncation is tried first. Its directory is deleted on drop.
pub(super) struct TrialCopy(PathBuf);

impl TrialCopy {
    /// Creates a temporary copy next to the database, with its torn write-ahead logs truncated.
    pub(super) fn create(database: &Path, torn: &[TornLog]) -> Result<Self, WalError> {
        let mut path = database.as_os_str().to_owned();
        path.push(".trial");
        let trial = Self(path.into());
        trial.populate(database, torn).map_err(WalError::io("create the trial copy", &trial.0))?;
        Ok(trial)
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    fn populate(&self, database: &Path, torn: &[TornLog]) -> io::Result<()> {
        // Remove a trial copy of the database that a crash left behind.
        if self.0.exists() {
            fs::remove_dir_all(&self.0)?;
        }
        fs::create_dir(&self.0)?;
        for file in fs::read_dir(database)? {
            let from = file?.path();
            let Some(name) = from.file_name().filter(|_| from.is_file()) else { continue };
            let to = self.0.join(name);
            if let Some(torn) = torn.iter().find(|torn| torn.path == from) {
                io::copy(&mut File::open(&from)?.take(torn.truncated_length()), &mut File::create(&to)?)?;
            } else if !is_rewritten(&name.to_string_lossy()) && fs::hard_link(&from, &to).is_err() {
                fs::copy(&from, &to)?;
            }
        }
        Ok(())
    }
}

impl Drop for TrialCopy {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            // Not fatal: the next repair of the database removes the leftover copy.
            tracing::warn!(
                path = %self.0.display(),
                "cannot remove the trial copy of a database, made to test a WAL repair: {error}"
            );
        }
    }
}

/// Whether the file is RocksDB's lock or an info log, which it writes even when it opens read-only.
fn is_rewritten(name: &str) -> bool {
    name == "LOCK" || name.starts_with("LOG")
}
