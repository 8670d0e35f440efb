//! Space reservations, which every replica grants before a write is ordered (S4, L14).

pub mod block_reservations;
pub(super) mod chunk_reservations;
