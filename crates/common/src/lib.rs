//! Infrastructure shared by all processes, so that components behave alike without depending on each other.
//!
//! Reading order:
//! - Process: [`monotonic_and_log_time`], [`readiness_signal`], [`shutdown`], [`host_and_process_info`], [`busy_poll`],
//!   [`telemetry`].
//! - Disk: [`durable_file`], [`rocksdb_wal_checks`] (RocksDB recovery after a power loss).
//! - Network: [`net`] (all sockets), [`frame_io`] (data-plane framing), [`attach`] (the socket for block devices),
//!   [`links`] (probes of the peers).
//! - Cluster: [`mdm`] (the leader-following client), [`registration`], [`map`] (the cluster map and its watch).
//! - Tables: [`cow_map`] (an ordered map with cheap copies), [`scan_probe`].
//! - Keys: [`tls_pem_files`] (certificate files), [`certificate`] (identities in certificates),
//!   [`volume_wrapping_keys`].
//! - Users: [`input`] parses what they type, and [`display`] formats what they read.

pub mod attach;
pub mod busy_poll;
pub mod certificate;
pub mod claim;
pub mod compat;
pub mod cow_map;
pub mod display;
pub mod durable_file;
pub mod frame_io;
pub mod gpt;
pub mod host_and_process_info;
pub mod input;
pub mod links;
pub mod map;
pub mod mdm;
pub mod monotonic_and_log_time;
pub mod net;
pub mod readiness_signal;
pub mod registration;
pub mod retention;
pub mod rocksdb_wal_checks;
pub mod scan_probe;
pub mod shutdown;
pub mod telemetry;
pub mod testing;
pub mod tls_pem_files;
pub mod volume_wrapping_keys;
