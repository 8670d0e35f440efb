//! `pflex volume attach` with real devices of the FUSE driver, which needs no kernel module. `make test-attach` and
//! `make test-kernel` run longer scenarios with all drivers. Without root, FUSE or loop devices they are skipped.

mod faults;
mod guards;
pub(crate) mod host;
mod usage;
