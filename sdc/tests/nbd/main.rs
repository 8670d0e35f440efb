//! NBD conformance tests over real sockets. Each test is named after the rule that it checks (see the table in
//! docs/nbd.md).
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod breaches;
mod changes;
mod client;
mod device;
mod documented;
mod ending;
mod garbage;
mod limits;
mod reads;
mod status;
