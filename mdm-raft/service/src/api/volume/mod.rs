//! Volume moves between pools, encryption key status and temporary mappings.

pub(super) mod differences;
pub(super) mod keys;
mod mapping_identity;
pub(super) mod mappings;
pub(super) mod temporary_mappings;
pub(super) mod volume_move;
