//! Test doubles for a block device, and the conformance suite that every implementation passes.

pub mod conformance;
pub(super) mod faulty_device;
pub(super) mod memory_device;
