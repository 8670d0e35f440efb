//! Ports for the MDMs of a test.

use std::sync::Mutex;

use pflex_testing::Ports;

/// Kept for the life of the process, because clients may still dial a member that a test has dropped.
static CLAIMS: Mutex<Vec<Ports>> = Mutex::new(Vec::new());

/// Returns a free port of 127.0.0.1 that no other test will get.
pub(crate) fn claim() -> u16 {
    let claim = Ports::consecutive(1);
    let port = claim.base();
    CLAIMS.lock().unwrap().push(claim);
    port
}
