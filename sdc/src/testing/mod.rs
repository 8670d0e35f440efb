//! Test doubles: block devices that need no cluster.

#[cfg(any(test, feature = "testing"))]
pub(crate) mod memory_backend;
