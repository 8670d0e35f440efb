//! Space reservations, which every replica grants before a write is ordered (rules S4, L14).

pub(super) mod chunk_reservations;
pub mod snapshot_block_reservations;
