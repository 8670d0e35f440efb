//! What every process has alike, so that components stay apart and still behave the same.
//!
//! Reading order: [`clock`], [`durable`], [`wal`] (what each RocksDB needs to open whole after a power cut),
//! [`shutdown`], [`telemetry`], [`net`] (every socket goes through it), [`frames`] (the data plane's envelope over a
//! socket), [`mdm`] (the leader-following client), [`map`] (the cluster map and its watch), [`registration`] (how an
//! SDS or SDC introduces itself), [`host`] (what a process says of its machine), [`histogram`] (how long things took),
//! [`tls`] (certificates from files), [`certificate`] (whom the cluster's own certificates name), [`busy_poll`] (when a
//! thread looks again before it sleeps), [`guards`] (the warnings of all front ends).
//!
//! What people write and read: [`input`] (sizes, times and dates), [`text_file`] (files as editors save them), [`escape`] (text
//! for terminals and spreadsheets).

pub mod busy_poll;
pub mod certificate;
pub mod clock;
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
