//! Infrastructure shared by all processes, so that components behave alike without depending on each other.
//!
//! Reading order:
//! - Process: [`clock`], [`startup`], [`shutdown`], [`host`], [`busy_poll`], [`telemetry`].
//! - Disk: [`durable_file`], [`wal`] (RocksDB recovery after a power loss).
//! - Network: [`net`] (all sockets), [`frame_io`] (data-plane framing).
//! - Cluster: [`mdm`] (the leader-following client), [`registration`], [`map`] (the cluster map and its watch).
//! - Keys: [`tls`] (certificate files), [`certificate`] (identities in certificates), [`volume_key`].
//! - Users: [`input`] parses what they type, and [`display`] formats what they read.

pub mod busy_poll;
pub mod certificate;
pub mod clock;
pub mod csv;
pub mod display;
pub mod durable_file;
pub mod frame_io;
pub mod histogram;
pub mod host;
pub mod input;
pub mod map;
pub mod mdm;
pub mod net;
pub mod registration;
pub mod safety_warnings;
pub mod shutdown;
pub mod startup;
pub mod telemetry;
pub mod testing;
pub mod tls;
pub mod volume_key;
pub mod wal;
