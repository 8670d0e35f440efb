//! The deterministic cluster simulator, and the injected bugs that it must detect.

pub(crate) mod bugs;
pub(super) mod sim;
