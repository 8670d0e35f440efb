//! The node plugin, with real devices and mounts. Without root, FUSE or loop devices the tests are skipped.

mod encryption;
mod faults;
mod fixture;
mod formatting;
mod usage;

use crate::attach::host;
