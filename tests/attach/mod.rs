//! `pflex volume attach` with real devices of the FUSE driver, which needs no kernel module. `make test-attach` and
//! `make test-kernel` run longer scenarios with all drivers. Without root, FUSE or loop devices they are skipped.
//! `revoked_device.sh` repeats for the other drivers what `handover` checks of a device.

mod faults;
mod guards;
mod handover;
pub(crate) mod host;
mod node;
mod usage;
