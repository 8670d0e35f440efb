//! Writes the support bundle's archive. The file is readable only by its owner, gets its final name once complete, and
//! never overwrites an existing file.

use std::{
    io,
    path::{Path, PathBuf},
};

use flate2::{Compression, write::GzEncoder};
use pflex_common::{host_and_process_info, monotonic_and_log_time::wall_ms};
use tempfile::NamedTempFile;

use super::redact;
use crate::error::{Exit, Failure};

/// The content of one file of a support bundle, or the reason why it could not be collected.
pub(super) type Part = Result<Vec<u8>, String>;

pub(super) struct Archive {
    path: PathBuf,
    tar: tar::Builder<GzEncoder<NamedTempFile>>,
    /// The files that could not be collected for the support bundle, as (name, reason).
    missing: Vec<(String, String)>,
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
        let tar = tar::Builder::new(GzEncoder::new(file, Compression::default()));
        Ok(Self { path: path.to_owned(), tar, missing: Vec::new() })
    }

    /// Adds a file with its secrets redacted, or lists it as missing. Fails only if the archive cannot be written.
    pub(super) fn add(&mut self, name: &str, part: Part) -> Result<(), Failure> {
        let text = match part {
            Ok(bytes) => redact::text(&String::from_utf8_lossy(&bytes)),
            Err(why) => {
                self.missing.push((name.to_owned(), why));
                return Ok(());
            }
        };
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(wall_ms() / 1_000);
        // The host name in the path lets bundles of several hosts be unpacked side by side.
        let name = format!("pflex-support-{}/{name}", host_and_process_info::name());
        self.tar.append_data(&mut header, name, text.as_bytes()).map_err(|error| write_failure(&self.path, error))
    }

    /// Completes the support bundle. Returns its size and the names of the parts that could not be collected.
    pub(super) fn finish(mut self) -> Result<(u64, Vec<String>), Failure> {
        let lines: Vec<_> = self.missing.iter().map(|(name, why)| format!("{name}: {why}\n")).collect();
        self.add("missing.txt", Ok(lines.concat().into()))?;
        let closed = self.tar.into_inner().and_then(GzEncoder::finish).and_then(|file| {
            file.as_file().sync_all()?;
            file.persist_noclobber(&self.path)?.metadata()
        });
        let bytes = closed.map_err(|error| write_failure(&self.path, error))?.len();
        Ok((bytes, self.missing.into_iter().map(|(name, _)| name).collect()))
    }
}

fn write_failure(path: &Path, error: io::Error) -> Failure {
    Failure::io(format!("write {}", path.display()), error)
}
