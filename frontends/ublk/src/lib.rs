//! A volume as `/dev/ublkbN`, served by the client library.
//!
//! [`request`] translates the driver's requests and [`serve`] is the loop of a queue; both are tested without a kernel.
//! `device` connects them to the driver through `libublk`. `scripts/test/test-ublk.sh` tests that.

#[cfg(feature = "kernel")]
pub mod device;
pub mod request;
mod server;

pub use request::Descriptor;
pub use server::{KernelQueue, Pending, Tag, serve};
