//! Fault simulators that the tests of several crates share.

#[cfg(any(test, feature = "testing"))]
pub mod power_loss;
