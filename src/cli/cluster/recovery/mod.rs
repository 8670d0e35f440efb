//! Backup of the MDMs' state, and its restore from a backup or from the storage servers.

pub(super) mod backup;
pub(super) mod losses;
pub(super) mod restore;
pub(super) mod servers;
pub(super) mod survivor;
