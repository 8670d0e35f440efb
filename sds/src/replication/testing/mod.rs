//! The deterministic cluster simulator, and the injected bugs that it must detect.

pub(super) mod injected_bugs;
#[cfg(test)]
pub(super) mod sim;
