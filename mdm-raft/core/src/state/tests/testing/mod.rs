//! Fixtures that the state tests share.

pub(super) mod leader_actions;
pub(super) mod world;
