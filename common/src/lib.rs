//! Infrastructure shared by all processes, so that components behave alike without depending on each other.
//!
//! Reading order: [`clock`], [`durable`], [`wal`] (RocksDB recovery after a power loss), [`shutdown`], [`telemetry`],
//! [`net`] (all sockets), [`frames`] (data-plane framing), [`mdm`] (the leader-following client), [`map`] (the cluster
//! map and its watch), [`registration`] (SDS and SDC registration), [`host`] (host information), [`histogram`]
//! (latencies), [`tls`] (certificate files), [`certificate`] (identities in certificates), [`busy_poll`] (polling
//! before sleeping), [`guards`] (warnings shared by all front ends).
//!
//! User input and output: [`input`] (sizes, times and dates), [`text_file`] (files as editors save them), [`escape`]
//! (text for terminals and spreadsheets), [`csv`], [`display`] and [`size`] (durations, states and sizes).

pub mod busy_poll;
pub mod certificate;
pub mod clock;
pub mod csv;
pub mod display;
pub mod durable;
pub mod escape;
pub mod frames;
pub mod guards;
pub mod histogram;
pub mod host;
pub mod input;
pub mod map;
pub mod mdm;
pub mod net;
pub mod registration;
pub mod shutdown;
pub mod size;
pub mod startup;
pub mod telemetry;
pub mod text_file;
pub mod tls;
pub mod volume_key;
pub mod wal;
