//! The storage data client: exposes the cluster's volumes as NBD exports.
//!
//! Reading order: [`block`] (the interface between front end and engine), [`nbd`] (the front end: sockets and
//! protocol), [`engine`] (splitting, routing, sessions, retries), `socket_read_and_writev` (used by both),
//! `volume_encryption` (volume encryption), `attach` (attached block devices), [`daemon`] (the process), [`metrics`].

mod attach;
pub mod block;
pub mod daemon;
pub mod engine;
pub mod metrics;
pub mod nbd;
mod testing;
mod volume_encryption;

mod socket_read_and_writev;

pub use volume_encryption::VolumeCipher;
