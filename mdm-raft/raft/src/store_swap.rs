//! Replaces the store in a data directory, which may be a mount point and also holds certificates.
//!
//! The running MDM prepares the new store in a subdirectory. Its next start moves the old parts out and the new ones
//! in. `STORE` moves last each time, so its place tells a start after a crash which half is unfinished.

use std::{fs, io, path::Path};

use super::{StoreError, durable_fs};

const UNFINISHED: &str = "next-store.partial";
const NEXT: &str = "next-store";
/// Kept until the next swap, or until the operator deletes it.
const PREVIOUS: &str = "previous-store";
const HEADER: &str = "STORE";
/// The prefixes of a store's files and directories, in the order in which they move.
const PARTS: [&str; 5] = ["raft.db", "state-", "snapshots", "CURRENT_STATE", HEADER];

/// Has `create` make the store that [`finish`] installs.
pub(super) fn prepare(dir: &Path, create: impl FnOnce(&Path) -> Result<(), StoreError>) -> Result<(), StoreError> {
    for name in [UNFINISHED, NEXT, PREVIOUS] {
        durable_fs::remove_dir(&dir.join(name)).map_err(StoreError::io("remove", dir.join(name)))?;
    }
    create(&dir.join(UNFINISHED))?;
    durable_fs::rename_dir(&dir.join(UNFINISHED), &dir.join(NEXT)).map_err(StoreError::io("create", dir.join(NEXT)))
}

/// Installs a prepared store, if there is one.
pub(super) fn finish(dir: &Path) -> Result<(), StoreError> {
    let next = dir.join(NEXT);
    if !next.join(HEADER).exists() {
        return Ok(());
    }
    let swap = || {
        if dir.join(HEADER).try_exists()? {
            move_store(dir, &dir.join(PREVIOUS))?;
        }
        move_store(&next, dir)?;
        durable_fs::remove_dir(&next)
    };
    swap().map_err(StoreError::io("replace the store in", dir))
}

/// Moves the store in `dir` out of the way.
pub(super) fn set_aside(dir: &Path) -> Result<(), StoreError> {
    let previous = dir.join(PREVIOUS);
    // Without the store's `STORE` file, the directory is from an interrupted move, which continues.
    if previous.join(HEADER).exists() {
        durable_fs::remove_dir(&previous).map_err(StoreError::io("remove", &previous))?;
    }
    move_store(dir, &previous).map_err(StoreError::io("move the store in", dir))
}

fn move_store(from: &Path, to: &Path) -> io::Result<()> {
    durable_fs::make_dir(to)?;
    for prefix in PARTS {
        for name in durable_fs::names(from, prefix)? {
            fs::rename(from.join(&name), to.join(&name))?;
        }
        durable_fs::sync_dir(to)?;
        durable_fs::sync_dir(from)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(dir: &Path, text: &str) {
        fs::create_dir_all(dir).unwrap();
        PARTS.iter().for_each(|part| fs::write(dir.join(part), text).unwrap());
    }

    #[test]
    fn a_swap_is_finished_after_a_crash_at_any_step() {
        for steps in 0..=2 * PARTS.len() {
            let scratch = tempfile::tempdir().unwrap();
            let dir = scratch.path();
            let next = scratch.path().join(NEXT);
            let previous = scratch.path().join(PREVIOUS);
            fill(dir, "old");
            fill(&next, "new");
            fs::create_dir(&previous).unwrap();
            let moves =
                [(dir, &*previous), (&next, dir)].map(|(from, to)| PARTS.map(|it| (from.join(it), to.join(it))));
            moves.iter().flatten().take(steps).for_each(|(from, to)| fs::rename(from, to).unwrap());
            finish(dir).unwrap();
            for part in PARTS {
                assert_eq!([dir, &previous].map(|dir| fs::read_to_string(dir.join(part)).unwrap()), ["new", "old"]);
            }
        }
    }
}
