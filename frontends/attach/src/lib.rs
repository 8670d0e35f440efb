//! The attach service (`pflex attachd`): volumes as block devices that outlive every pflex process on the host.
//!
//! The SDC does the IO and has no privileges. This service runs as root, owns the devices, and connects each of them to
//! the SDC. Everything needed to continue is kept by the kernel or in a record, so that exiting and being killed are
//! the same: IO waits, and the next process adopts the devices.
//!
//! Reading order: `service` (the RPCs), `attachment` (the life cycle of one device), `link` (its connection to the
//! SDC), `drivers`.

mod attachment;
mod device_node;
mod device_users;
mod drivers;
mod heartbeat;
mod helper;
mod link;
mod paths;
mod record;
pub mod sdc_socket;
mod service;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use drivers::{
    check_driver,
    relay::{KernelQueue, Operation, Request},
    ublk,
};
pub use helper::run_if_helper;
pub use paths::Paths;
pub use record::client_dirs_of;
pub use service::{ServiceError, connect, run};

/// Locks a mutex even if a thread panicked with it: one attachment's bug must not stop the others' IO.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
