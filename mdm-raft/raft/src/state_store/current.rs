//! Which of the `state-*` directories is the live one: `CURRENT_STATE`, flipped atomically when a snapshot is
//! installed.

use std::{fs, path::Path};

use crate::{durable_fs, store_error::StoreError};

const POINTER: &str = "CURRENT_STATE";
const PREFIX: &str = "state-";
pub(super) const FIRST: &str = "state-0000000001";

/// Returns the name of the directory that holds the MDM's live metadata database.
pub(super) fn current(dir: &Path) -> Result<String, StoreError> {
    let path = dir.join(POINTER);
    let text = fs::read_to_string(&path)
        .map_err(|error| StoreError::Damaged { path: path.clone(), what: format!("it cannot be read: {error}") })?;
    // Line one is the name and line two its checksum, so that a torn file cannot name an old directory.
    let name = text.split_once('\n').filter(|(name, crc)| *crc == checksum(name)).map(|(name, _)| name.to_owned());
    match name.filter(|name| number(name).is_some()) {
        Some(name) => Ok(name),
        None => Err(StoreError::Damaged { path, what: "it is malformed or fails its checksum".into() }),
    }
}

/// Durably makes `name` the directory of the MDM's live metadata database.
pub(super) fn set_current(dir: &Path, name: &str) -> Result<(), StoreError> {
    let path = dir.join(POINTER);
    durable_fs::write_file(&path, format!("{name}\n{}", checksum(name)).as_bytes())
        .map_err(StoreError::io("write", path))
}

/// Returns the name for the metadata database directory that succeeds `name`.
pub(super) fn next(name: &str) -> String {
    let next = number(name).unwrap_or(0) + 1;
    format!("{PREFIX}{next:010}")
}

/// Removes all state directories but `live`: those of unfinished snapshot installations and of replaced states.
pub(super) fn remove_others(dir: &Path, live: &str) -> Result<(), StoreError> {
    for name in durable_fs::names(dir, PREFIX).map_err(StoreError::io("list", dir))? {
        if name != live {
            let path = dir.join(name);
            durable_fs::remove_dir(&path).map_err(StoreError::io("remove", path))?;
        }
    }
    Ok(())
}

pub(super) fn clear(dir: &Path) -> Result<(), StoreError> {
    remove_others(dir, "")
}

fn number(name: &str) -> Option<u64> {
    name.strip_prefix(PREFIX)?.parse().ok()
}

fn checksum(name: &str) -> String {
    format!("{:08x}\n", crc32c::crc32c(name.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_truncated_pointer_file_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        assert!(matches!(current(dir.path()), Err(StoreError::Damaged { .. })));
        set_current(dir.path(), FIRST).unwrap();
        assert_eq!(current(dir.path()).unwrap(), FIRST);
        assert_eq!(next(FIRST), "state-0000000002");

        let path = dir.path().join(POINTER);
        let text = fs::read(&path).unwrap();
        for length in 0..text.len() {
            fs::write(&path, &text[..length]).unwrap();
            assert!(current(dir.path()).is_err(), "a pointer of {length} bytes was accepted");
        }
    }
}
