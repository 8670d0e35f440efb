//! The storage data client: exposes the cluster's volumes as NBD exports and NVMe namespaces.
//!
//! Reading order: [`block`] (the interface between front end and engine), [`nbd`] and [`nvme`] (the front
//! ends), [`engine`] (splitting, routing, sessions, retries), `volume_encryption` (volume encryption),
//! `attach` (attached block devices), [`daemon`] (the process), [`metrics`].

mod attach;
pub mod block;
pub mod daemon;
pub mod engine;
pub mod metrics;
pub mod nbd;
pub mod nvme;
mod testing;
mod volume_encryption;

pub use volume_encryption::VolumeCipher;
