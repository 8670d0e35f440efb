//! The deterministic cluster simulator, and the injected bugs that it must detect.

pub(super) mod bugs;
pub(super) mod sim;
