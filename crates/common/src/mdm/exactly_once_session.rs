//! The client's half of exactly-once MDM writes: numbers the requests, and tracks the oldest unanswered one (the
//! low-water mark), below which the MDM may drop its stored replies (safety rule S17). Pure.

use std::collections::BTreeSet;

use pflex_proto::{
    ids::{ClientId, ClientSequence},
    pb::RequestId,
};

/// An open session with the MDM, within which retried writes are deduplicated.
#[derive(Debug)]
pub(super) struct Session {
    client: ClientId,
    next: ClientSequence,
    unanswered: BTreeSet<ClientSequence>,
}

impl Session {
    pub(super) const fn new(client: ClientId) -> Self {
        Self { client, next: ClientSequence(1), unanswered: BTreeSet::new() }
    }

    pub(super) const fn client(&self) -> ClientId {
        self.client
    }

    /// Allocates an id by which the MDM deduplicates retries of a request; outstanding until [`Self::complete`].
    pub(super) fn begin(&mut self) -> RequestId {
        let sequence = self.next;
        self.next = sequence.next();
        self.unanswered.insert(sequence);
        let low_water = self.unanswered.first().copied().unwrap_or(sequence);
        RequestId { client_id: self.client.0, sequence: sequence.0, low_water: low_water.0 }
    }

    /// Marks the request as answered, so that the MDM can be told to drop its stored reply.
    pub(super) fn complete(&mut self, request: RequestId) {
        if request.client_id == self.client.0 {
            self.unanswered.remove(&ClientSequence(request.sequence));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_low_water_mark_is_the_oldest_unanswered_request() {
        let mut session = Session::new(ClientId(4));
        let first = session.begin();
        let second = session.begin();
        assert_eq!((first.sequence, first.low_water), (1, 1));
        assert_eq!((second.sequence, second.low_water), (2, 1));
        session.complete(second);
        assert_eq!(session.begin().low_water, 1, "the first may still be retried");
        session.complete(first);
        assert_eq!(session.begin().low_water, 3);
    }
}
