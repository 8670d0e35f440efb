//! An output file that gets its name only when it is complete and durable, and never replaces another file.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
};

use tempfile::NamedTempFile;

/// A new, owner-only file beside its final path. Dropping it unfinished deletes it.
pub(in crate::cli) struct PartialFile {
    temporary: NamedTempFile,
    path: PathBuf,
}

impl PartialFile {
    /// Creates the file under a temporary name that starts with `prefix`.
    pub(in crate::cli) fn create(prefix: &str, path: &Path) -> io::Result<Self> {
        let temporary = tempfile::Builder::new().prefix(prefix).tempfile_in(directory_of(path))?;
        Ok(Self { temporary, path: path.to_owned() })
    }

    pub(in crate::cli) fn file(&self) -> &File {
        self.temporary.as_file()
    }

    /// Syncs the file on another thread, and gives it its name.
    pub(in crate::cli) async fn finish(self) -> io::Result<()> {
        tokio::fs::File::from_std(self.file().try_clone()?).sync_all().await?;
        self.temporary.persist_noclobber(&self.path).map_err(|error| error.error)?;
        File::open(directory_of(&self.path))?.sync_all()
    }
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
