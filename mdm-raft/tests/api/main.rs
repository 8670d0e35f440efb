//! Integration tests of the MDM API, against in-process clusters on real ports.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
#![allow(clippy::disallowed_methods, reason = "the channels that are read here belong to simulated clients")]

mod backup;
mod bad_input;
mod cluster;
mod deposed;
mod doubling;
mod dry_run;
mod exactly_once;
mod guard;
mod health;
mod homes;
mod insight;
mod layers;
mod lists;
mod liveness;
mod log_time;
mod maintenance;
mod map;
mod membership;
mod metadata;
mod metrics;
mod older;
mod ports;
mod registration;
mod revocation;
mod sds;
mod secrets;
mod told;
mod topology;
mod users;
mod watch;
mod work;
