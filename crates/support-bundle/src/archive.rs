//! The support bundle's format: a gzipped tar archive of text files, all of which pass through redaction.

use std::io::{self, Write};

use flate2::{Compression, write::GzEncoder};
use pflex_common::{clock::wall_ms, host_and_process_info};

use crate::redact;

/// The content of one file of a support bundle, or the reason why it could not be collected.
pub type Part = Result<Vec<u8>, String>;

/// A support bundle that is being written.
pub struct Archive<W: Write> {
    tar: tar::Builder<GzEncoder<W>>,
    /// The files that could not be collected, as (name, reason).
    missing: Vec<(String, String)>,
}

impl<W: Write> Archive<W> {
    /// Starts an archive in `output`.
    pub fn new(output: W) -> Self {
        Self { tar: tar::Builder::new(GzEncoder::new(output, Compression::default())), missing: Vec::new() }
    }

    /// Adds a file with its secrets redacted, or lists it as missing.
    ///
    /// # Errors
    /// Only if the archive cannot be written.
    pub fn add(&mut self, name: &str, part: Part) -> io::Result<()> {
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
        self.tar.append_data(&mut header, name, text.as_bytes())
    }

    /// Adds `missing.txt` and completes the archive. Returns the output and the names of the missing parts.
    ///
    /// # Errors
    /// If the archive cannot be written.
    pub fn finish(mut self) -> io::Result<(W, Vec<String>)> {
        let lines: Vec<_> = self.missing.iter().map(|(name, why)| format!("{name}: {why}\n")).collect();
        self.add("missing.txt", Ok(lines.concat().into()))?;
        Ok((self.tar.into_inner()?.finish()?, self.missing.into_iter().map(|(name, _)| name).collect()))
    }
}
