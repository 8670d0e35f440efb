//! Writes the support bundle's archive. The file is readable only by its owner, gets its final name once complete, and
//! never overwrites an existing file.

use std::{
    io,
    path::{Path, PathBuf},
};

pub(super) use pflex_support_bundle::Part;
use tempfile::NamedTempFile;

use crate::base::error::{Exit, Failure};

pub(super) struct Archive {
    path: PathBuf,
    content: pflex_support_bundle::Archive<NamedTempFile>,
}

impl Archive {
    pub(super) fn create(path: &Path) -> Result<Self, Failure> {
        if path.exists() {
            return Err(Failure::new(
                Exit::Conflict,
                format!("{} exists; a support bundle never overwrites a file", path.display()),
            )
            .remedy("choose another file name"));
        }
        let file = NamedTempFile::new_in(path.parent().unwrap_or(path)).map_err(|error| write_failure(path, error))?;
        Ok(Self { path: path.to_owned(), content: pflex_support_bundle::Archive::new(file) })
    }

    /// Adds a file with its secrets redacted, or lists it as missing. Fails only if the archive cannot be written.
    pub(super) fn add(&mut self, name: &str, part: Part) -> Result<(), Failure> {
        self.content.add(name, part).map_err(|error| write_failure(&self.path, error))
    }

    /// Completes the support bundle. Returns its size and the names of the parts that could not be collected.
    pub(super) fn finish(self) -> Result<(u64, Vec<String>), Failure> {
        let closed = self.content.finish().and_then(|(file, missing)| {
            file.as_file().sync_all()?;
            Ok((file.persist_noclobber(&self.path)?.metadata()?.len(), missing))
        });
        closed.map_err(|error| write_failure(&self.path, error))
    }
}

fn write_failure(path: &Path, error: io::Error) -> Failure {
    Failure::io(format!("write {}", path.display()), error)
}
