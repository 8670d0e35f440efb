//! Reserves ports for one test, including before its members listen on them and while they are down.
//!
//! The kernel reuses a port from `bind(0)` once it is released, so parallel tests could end up on each other's ports.
//! These ports are below the ephemeral range, and each is reserved for the life of the process by a listener on an
//! otherwise unused address.

use std::{net::TcpListener, sync::Mutex};

const FIRST: u16 = 12_000;
const LAST: u16 = 32_000;

static CLAIMS: Mutex<Vec<TcpListener>> = Mutex::new(Vec::new());

/// Returns a free port of 127.0.0.1 that no other test will get.
pub(crate) fn claim() -> u16 {
    let start = rand::random_range(FIRST..LAST);
    for port in (start..LAST).chain(FIRST..start) {
        let Ok(claim) = TcpListener::bind(("127.0.0.2", port)) else { continue };
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            CLAIMS.lock().unwrap().push(claim);
            return port;
        }
    }
    panic!("no port is free between {FIRST} and {LAST}");
}
