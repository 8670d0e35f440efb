//! Volume moves between pools, encryption key status and temporary mappings.

pub(super) mod encryption_key_status;
pub(super) mod temporary_mappings;
pub(super) mod volume_move;
