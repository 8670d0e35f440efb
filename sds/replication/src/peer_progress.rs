//! Decides when a peer's reply is overdue (safety rule S23). A request that waits its turn at a working peer is not,
//! however long the queue: removing that replica would cost redundancy, and its resync would add to the load.

use std::{collections::HashMap, time::Duration};

use pflex_proto::ids::Member;

use super::types::Time;

/// What the driver knows of the progress of the connected peers.
#[derive(Debug, Default)]
pub struct PeerProgress(pub HashMap<Member, LinkProgress>);

/// How far one peer has got with this device's messages, of all PGs.
#[derive(Clone, Copy, Debug, Default)]
pub struct LinkProgress {
    /// When the peer was last known to be working, or this device was itself too busy to read its replies.
    pub working_at: Time,
    /// The peer has finished all messages that were sent before this time.
    pub finished: Time,
}

impl PeerProgress {
    /// Returns whether a reply that has been awaited `since` is overdue: the peer has made no progress for `timeout`,
    /// or has finished messages that were sent that much later.
    pub(super) fn is_overdue(&self, peer: Member, since: Time, now: Time, timeout: Duration) -> bool {
        let LinkProgress { working_at, finished } = self.0.get(&peer).copied().unwrap_or_default();
        now.since(since.max(working_at)) > timeout || finished.since(since) > timeout
    }
}
