//! Tracks whether peers have reported this member as removed. A removed member may never receive the entry that removes
//! it, because the leader stops replicating to it. It would request votes forever, so peers report the removal in their
//! replies.

use std::sync::Arc;

use tokio::sync::watch;

use crate::{openraft_types::LogId, watch::Watched};

/// The log id of the membership that removed this MDM, as reported by a peer. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct RemovalNotice(Arc<watch::Sender<Option<LogId>>>);

impl Default for RemovalNotice {
    fn default() -> Self {
        Self(Arc::new(watch::Sender::new(None)))
    }
}

impl RemovalNotice {
    /// Records that a peer has applied a membership without this MDM, at a log id beyond this MDM's Raft log.
    pub(crate) fn record(&self, at: LogId) {
        self.0.send_if_modified(|notice| notice.replace(at).is_none());
    }

    /// Clears a peer's report that this MDM was removed: a leader replicates to it, so it is a Raft member.
    pub(crate) fn clear(&self) {
        self.0.send_if_modified(|notice| notice.take().is_some());
    }

    /// Returns the log id of the membership that excludes this MDM, if one was reported.
    pub(crate) fn removed_at(&self) -> Option<LogId> {
        self.watch().get()
    }

    /// Returns a watch that fires when this MDM's removal from the Raft group is reported or cleared.
    pub(crate) fn watch(&self) -> Watched<Option<LogId>> {
        self.0.subscribe().into()
    }
}
