//! `libpflex`: a whole SDC inside an application's process, without the NBD hop.
//!
//! The stable interface is the C one, `include/pflex.h`. The Rust types serve it and the ublk server.
//!
//! Reading order: `config` and `client` (startup and shutdown), `io_driver` and `busy_poll` (which thread runs the IO,
//! and how it waits), `request`, `queue` and `volume` (the IO), `ffi` (the C boundary, and the only unsafe code).

mod busy_poll;
mod client;
mod config;
mod error;
mod ffi;
mod io_driver;
mod queue;
mod request;
mod volume;

pub use client::{Client, Connecting};
pub use error::Error;
pub use queue::{Completion, MAX_DEPTH};
pub use request::{MAX_LENGTH, Request};
pub use volume::Volume;
