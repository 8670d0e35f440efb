//! The NVMe/TCP front end: a gateway through which hosts without a pflex client reach their volumes.
//!
//! [`protocol`] has the formats, and does no IO. `target` accepts connections, each of which is one `queue` of a
//! `controller`. `path` decides which controller may do a host's IO (safety rule S28).

mod backlog;
mod buffers;
mod controller;
mod path;
#[cfg(feature = "planted-bugs")]
mod planted_bugs;
pub mod protocol;
mod queue;
#[cfg(test)]
mod simulation;
mod target;

pub(crate) use path::Claim;
pub(crate) use target::Target;
