//! Infrastructure shared by all processes, so that components behave alike without depending on each other.
//!
//! Reading order:
//! - Process: [`readiness_signal`], [`shutdown`], [`host_and_process_info`], [`busy_poll`], [`wakeups`], [`telemetry`].
//! - Disk: [`durable_file`], [`rocksdb_wal_checks`] (RocksDB recovery after a power loss).
//! - Network: [`net`] (all sockets), [`socket_io`] (their buffers), [`frame_io`] (data-plane framing), [`attach`] (the
//!   socket for block devices), [`links`] (probes of the peers), [`networks`] (hosts with several).
//! - Cluster: [`mdm`] (the leader-following client), [`registration`], [`map`] (the cluster map and its watch).
//! - Keys: [`tls_pem_files`] (certificate files).
//!
//! What needs no runtime is in `pflex-base`, and re-exported here.

pub mod attach;
pub mod busy_poll;
pub mod durable_file;
pub mod frame_io;
pub mod gpt;
pub mod host_and_process_info;
pub mod links;
pub mod map;
pub mod mdm;
pub mod net;
pub mod networks;
pub mod program;
pub mod readiness_signal;
pub mod registration;
pub mod rocksdb_wal_checks;
pub mod shutdown;
pub mod socket_io;
pub mod telemetry;
pub mod testing;
pub mod tls_pem_files;
pub mod wakeups;

pub use pflex_base::{
    certificate, claim, clock, compat, cow_map, display, fast_map, grace, host_addresses, input, retention, scan_probe,
    volume_wrapping_keys,
};
