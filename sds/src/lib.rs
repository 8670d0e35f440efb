//! The storage data server (SDS): pools a host's disks and keeps their replicas consistent with those on other servers.
//!
//! Reading order, from the socket to the disk: [`daemon`] (the process), `worker` (a device's data thread, one event
//! loop), `io_authorization` (authorisation of IO), [`replication`] (the protocol between replicas, without I/O),
//! [`store`] (journal, chunks, checksums), [`device`] (files and disks).

mod checksummed_payload;
pub mod daemon;
mod io_authorization;
mod planted_bugs;
pub mod publish_device_metrics;
mod worker;

pub use checksummed_payload::Payload;
pub use pflex_sds_replication as replication;
pub use pflex_sds_store::{self as store, device};
#[doc(hidden)]
pub use worker::decodes_replication;
