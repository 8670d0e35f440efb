//! How far a holder has verified its shards. Each has its own cursor, so one that is absent catches up when it returns,
//! and a scrub can give way to an audit after any page.

use crate::types::ListCursor;

/// One holder's progress in a scrub.
#[derive(Clone, Copy, Debug)]
pub(super) struct ScrubCursor {
    verified_to: ListCursor,
    /// Another scrub was requested meanwhile. Starting over at once could starve the last shard stacks.
    repeats: bool,
}

impl ScrubCursor {
    pub(super) const DONE: Self = Self { verified_to: ListCursor::End, repeats: false };

    pub(super) fn request(&mut self) {
        if self.next().is_some() {
            self.repeats = true;
        } else {
            self.verified_to = ListCursor::Start;
        }
    }

    /// Returns where the next page starts, while a scrub is due.
    pub(super) fn next(self) -> Option<ListCursor> {
        (self.verified_to != ListCursor::End).then_some(self.verified_to)
    }

    pub(super) fn advance(&mut self, to: ListCursor) {
        self.verified_to = to;
        if to == ListCursor::End && std::mem::take(&mut self.repeats) {
            self.verified_to = ListCursor::Start;
        }
    }
}
