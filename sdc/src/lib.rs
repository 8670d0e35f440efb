//! The storage data client: shows volumes of the cluster as NBD exports.
//!
//! Reading order: [`block`] (the interface between front end and engine), [`nbd`] (the front end: sockets and
//! protocol), [`engine`] (splitting, routing, sessions, retries), `buffers` (socket buffers for both), [`daemon`] (the
//! process).

pub mod block;
mod cipher;
pub mod daemon;
pub mod engine;
pub mod metrics;
pub mod nbd;
mod testing;

mod socket_buffers;
