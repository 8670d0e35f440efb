//! The SDC's side of attached block devices: a unix socket in the data directory, over which the attach service
//! (`pflex attachd`) opens volumes. The messages are in `proto/pflex/attach_socket.proto`.
//!
//! An attachment outlives its connections and this process. The device resends every unanswered request after it has
//! reconnected, which has two consequences:
//! - The first copy of a resent write must never execute after the second was acknowledged ([`connection_group`]).
//! - A request must continue where its first copy stopped, or a slow one would never finish ([`resumable_backend`]).
//!
//! [`server`] reads the requests, [`table`] holds all attachments, [`attachment`] has the state of one, and [`records`]
//! persists what the next process must know.

mod attachment;
mod connection_group;
mod padded_backend;
mod records;
mod resumable_backend;
mod server;
mod table;

use std::sync::{Mutex, MutexGuard, PoisonError};

use pflex_proto::pb::{AttachRefusal, attach_refusal::Kind};

pub(crate) use server::{AttachServer, listen, remove_socket};
pub(crate) use table::Attachments;

fn refusal(kind: Kind, message: impl Into<String>) -> AttachRefusal {
    AttachRefusal { kind: kind.into(), message: message.into(), needs_key: Some(false) }
}

/// Returns the refusal for a volume that the cluster map does not list as mapped.
fn not_mapped(volume: &str, is_authoritative: bool) -> AttachRefusal {
    if is_authoritative {
        let message = format!("volume {volume} is not mapped to this client; run `pflex volume map {volume} CLIENT`");
        refusal(Kind::NotMapped, message)
    } else {
        map_not_current(volume)
    }
}

fn map_not_current(volume: &str) -> AttachRefusal {
    let cause = "the client has no current cluster map yet, or the MDMs are being restored";
    refusal(Kind::Retry, format!("the mapping of volume {volume} cannot be confirmed: {cause}"))
}

fn missing_key(volume: &str, why: &str) -> AttachRefusal {
    refusal(Kind::Retry, format!("volume {volume} cannot be opened: {why}"))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
