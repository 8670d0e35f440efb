//! Where the attach service keeps its files.

use std::path::{Path, PathBuf};

/// The directories of one attach service.
#[derive(Clone, Debug)]
pub struct Paths {
    run: PathBuf,
    state: PathBuf,
    links: PathBuf,
    is_private: bool,
}

impl Paths {
    /// Returns the host's directories, or those under `PFLEX_ATTACH_ROOT`, which gives a test a service of its own.
    pub fn from_env() -> Self {
        match std::env::var_os("PFLEX_ATTACH_ROOT").filter(|root| !root.is_empty()) {
            Some(root) => Self::under(&std::path::absolute(&root).unwrap_or_else(|_| root.into())),
            None => Self {
                run: "/run/pflex-attach".into(),
                state: "/var/lib/pflex/attach".into(),
                links: "/dev/pflex".into(),
                is_private: false,
            },
        }
    }

    /// Returns the directories of a private service.
    pub fn under(root: &Path) -> Self {
        Self { run: root.join("run"), state: root.join("state"), links: root.join("dev"), is_private: true }
    }

    /// The directory of the service's socket and pid file. Only root may enter it.
    pub fn run_dir(&self) -> &Path {
        &self.run
    }

    /// The log of a service that the command line started.
    pub fn log_file(&self) -> PathBuf {
        self.run.join("log")
    }

    /// Whether these are not the host's directories.
    pub const fn is_private(&self) -> bool {
        self.is_private
    }

    /// Whether any attachment is recorded. `false` if the records cannot be read.
    pub fn has_attachments(&self) -> bool {
        self.record_files().is_ok_and(|files| !files.is_empty())
    }

    pub(crate) fn state_dir(&self) -> &Path {
        &self.state
    }

    pub(crate) fn record_file(&self, volume: &str) -> PathBuf {
        self.state.join(format!("{volume}.json"))
    }

    pub(crate) fn record_files(&self) -> std::io::Result<Vec<PathBuf>> {
        let files = std::fs::read_dir(&self.state)?.map(|entry| Ok(entry?.path()));
        let mut files = files.collect::<std::io::Result<Vec<_>>>()?;
        files.retain(|file| file.extension().is_some_and(|extension| extension == "json"));
        Ok(files)
    }

    pub(crate) fn link_dir(&self) -> &Path {
        &self.links
    }

    /// The file that the udev rule imports for a device.
    pub(crate) fn udev_file(&self, device: &str) -> PathBuf {
        self.run.join("udev").join(device)
    }
}
