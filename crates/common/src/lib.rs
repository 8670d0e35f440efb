//! Infrastructure shared by all processes, so that components behave alike without depending on each other.
//!
//! Reading order: [`clock`], [`durable_file`], [`wal`] (RocksDB recovery after a power loss), [`shutdown`], [`telemetry`],
//! [`net`] (all sockets), [`frame_io`] (data-plane framing), [`mdm`] (the leader-following client), [`map`] (the cluster
//! map and its watch), [`registration`] (SDS and SDC registration), [`host`] (host information), [`histogram`]
//! (latencies), [`tls`] (certificate files), [`certificate`] (identities in certificates), [`busy_poll`] (polling
//! before sleeping), [`safety_warnings`] (warnings shared by all front ends).
//!
//! User input and output: [`input`] (sizes, times and dates), [`input::text_file`] (files as editors save them), [`display::escape`]
//! (text for terminals and spreadsheets), [`csv`], [`display`] and [`display::size`] (durations, states and sizes).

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
