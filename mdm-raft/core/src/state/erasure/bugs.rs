//! Deliberate bugs, with which the tests show that the invariants and the model of the shards find them. Outside this
//! crate's tests none can be active.

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::state) enum Bug {
    /// A holder becomes complete whichever incarnation was audited (E2).
    AnyIncarnationCompletes,
    /// A move's source leaves before the target is complete (E12).
    SourceLeavesEarly,
    /// A holder is replaced, dropped or reinitialised however few others are complete (E12).
    NoHolderIsNeeded,
    /// A holder that returns empty stays complete (E13).
    EmptyHolderStaysComplete,
    /// The backup's complete holders survive a restore (E13).
    RestoreKeepsCompleteHolders,
}

#[cfg(test)]
thread_local! {
    pub(in crate::state) static PLANTED: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
}

impl Bug {
    #[cfg(test)]
    pub(in crate::state) fn is_planted(self) -> bool {
        PLANTED.get() == Some(self)
    }

    #[cfg(not(test))]
    pub(in crate::state) const fn is_planted(self) -> bool {
        false
    }
}
