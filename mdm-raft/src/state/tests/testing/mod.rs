//! Fixtures that the state tests share.

pub(super) mod leader;
pub(super) mod world;
