//! The deterministic cluster simulator, and the injected bugs that it must detect.

pub mod bugs;
#[cfg(test)]
pub(crate) mod sim;
