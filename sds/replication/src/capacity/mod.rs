//! The space that every replica holds before a write is ordered: reserved for it, or granted in advance (S4, L14).

pub mod blocks;
pub(super) mod chunks;
pub(super) mod grants;
