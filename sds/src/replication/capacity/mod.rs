//! Space reservations, which every replica grants before a write is ordered (rules S4, L14).

pub mod blocks;
pub(super) mod chunks;
