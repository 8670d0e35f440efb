//! An NBD server: fixed newstyle; simple, structured and extended replies; block status; over TCP and unix sockets.
//!
//! Follows the NBD specification (the NBD project's doc/proto.md of 2026-05, and its extension-ext-header branch for
//! extended headers), and uses its names. The protocol code does no I/O: [`handshake`], [`request`] and `reply` parse
//! and encode messages. `handshake_driver` and `connection` do the socket I/O, `memory_budget` bounds their memory,
//! [`pflex_common::busy_poll`] saves wake-ups, and [`server`] accepts connections. Client input is never trusted: a
//! protocol violation closes only that connection.
//!
//! docs/reference/nbd.md lists each rule for servers and the test named after it. BLOCK_STATUS with a payload and
//! resize are not supported, and are refused as the specification requires.

pub mod handshake;
pub mod protocol_constants;
pub mod request;
pub mod server;

mod connection;
mod handshake_driver;
mod memory_budget;
mod reply;

pub use connection::ConnectionError;
pub(crate) use connection::transmit;
pub(crate) use memory_budget::Budget;
pub use server::{NbdServer, ServerLimits};
