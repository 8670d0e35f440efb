//! Names of internal volumes: the snapshots and staging volumes of backups and replication.
//!
//! An internal volume is named `VOLUME@.SUFFIX`. Users cannot create such a name, because theirs start with a letter or
//! a digit. Lists omit internal volumes, and clients do not export them.

const SEPARATOR: &str = "@.";

/// Returns the name of the internal volume `suffix` of `volume`.
pub fn name(volume: &str, suffix: &str) -> String {
    format!("{volume}{SEPARATOR}{suffix}")
}

/// Splits the name of an internal volume into its volume's name and its suffix; `None` for any other name.
pub fn split(name: &str) -> Option<(&str, &str)> {
    name.split_once(SEPARATOR)
}

/// Returns whether `name` is the name of an internal volume.
pub fn is_internal(name: &str) -> bool {
    name.contains(SEPARATOR)
}
