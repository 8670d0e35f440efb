//! NBD conformance tests over real sockets. Each test is named after the rule that it checks (see the table in
//! docs/reference/nbd.md).
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod block_status;
#[path = "testing/client.rs"]
mod client;
mod docs_consistency;
mod fuzz;
mod handshake_and_disconnect;
mod protocol_violations;
mod reads;
mod resource_limits;
mod testing;
mod writes;
