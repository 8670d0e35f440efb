//! Volume moves between pools, encryption key status and temporary mappings.

pub(super) mod encryption_keys;
pub(super) mod temporary_mappings;
pub(super) mod volume_move;
