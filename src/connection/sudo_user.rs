//! The files of the user who ran `sudo`, whose cluster root does not otherwise know. They are only read: a file that
//! root wrote there would lock the user out.

use std::{env, os::unix::fs::MetadataExt as _, path::PathBuf, process::Command};

use crate::connection::contexts::{self, ContextFile};

/// Returns the home directory of the user who ran `sudo`.
pub(crate) fn home() -> Option<PathBuf> {
    let user = env::var("SUDO_USER").ok().filter(|user| !user.is_empty() && user != "root")?;
    let entry = Command::new("getent").args(["passwd", "--", &user]).output().ok()?.stdout;
    String::from_utf8(entry).ok()?.split(':').nth(5).map(PathBuf::from).filter(|home| home.is_absolute())
}

/// Returns that user's contexts; none if the file is unreadable.
pub(crate) fn contexts() -> ContextFile {
    home().and_then(|home| ContextFile::load(&home.join(".config/pflex/config.toml")).ok()).unwrap_or_default()
}

/// Whether root is using another user's configuration directory, as under `sudo -E`.
pub(crate) fn owns_config_dir() -> bool {
    let owner = || Some(contexts::path().ok()?.parent()?.metadata().ok()?.uid());
    rustix::process::geteuid().is_root() && owner().is_some_and(|owner| owner != 0)
}
