//! Crash-safe file operations for the MDM's Raft log, state and snapshot stores.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    path::Path,
};

/// Atomically replaces the contents of `path` with `bytes`.
///
/// The data is synced before the rename, or a crash could leave an empty file. The directory is synced after the
/// rename, or a crash could bring back the old file.
pub(super) fn write_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let staged = path.with_extension("tmp");
    let mut file = File::create(&staged)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&staged, path)?;
    sync_dir(parent(path))
}

/// Durably renames a directory whose contents are already synced.
pub(super) fn rename_dir(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_dir(parent(to))
}

/// Syncs the directory entries of `dir`.
pub(super) fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Syncs each file in `dir`, then the directory. Hard-linked files are included, because their creator may not have
/// synced them.
pub(super) fn sync_files(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        File::open(entry?.path())?.sync_all()?;
    }
    sync_dir(dir)
}

/// Durably creates `dir` with mode 0700, and any missing parents. Succeeds if `dir` exists.
pub(super) fn make_dir(dir: &Path) -> io::Result<()> {
    make_with(dir, 0o700)
}

fn make_with(dir: &Path, mode: u32) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    // Parents of the MDM's data directory get default permissions: other users may keep directories there.
    make_with(parent(dir), 0o777)?;
    match fs::DirBuilder::new().mode(mode).create(dir) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        other => other?,
    }
    sync_dir(parent(dir))
}

/// Restricts a directory to its owner, because a store holds password hashes and the cluster's keys. A failure, as for
/// another user's directory, is only logged: refusing to start would be worse.
pub(super) fn make_private(dir: &Path) {
    let made = fs::metadata(dir).and_then(|found| match found.permissions().mode() & 0o077 {
        0 => Ok(()),
        _ => fs::set_permissions(dir, fs::Permissions::from_mode(0o700)),
    });
    if let Err(error) = made {
        tracing::warn!(
            dir = %dir.display(),
            %error,
            "cannot restrict the store directory to its owner; other users may be able to read the cluster's keys"
        );
    }
}

/// Removes `dir` recursively. Succeeds if it does not exist.
pub(super) fn remove_dir(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// The names in `dir` that start with `prefix`.
pub(super) fn names(dir: &Path, prefix: &str) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        // Skip file names that are not UTF-8: the MDM's store never creates any.
        if let Ok(name) = entry?.file_name().into_string()
            && name.starts_with(prefix)
        {
            names.push(name);
        }
    }
    names.sort();
    Ok(names)
}

fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent != Path::new("") => parent,
        _ => Path::new("."),
    }
}
