//! Deliberate bugs, with which the tests show that the checks of projects find them. Outside this crate's tests none
//! can be active.

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ProjectBug {
    /// A promotion or a catalog leaves a volume on another project's schedule.
    LinksStay,
    /// A restore in place takes any volume of the backup's name.
    RestoresByName,
    /// The hidden snapshots of a shrunk volume, and standby volumes, count towards no quota.
    KeptBytesAreFree,
    /// No command is refused for the quota.
    NoQuota,
    /// Clients and schedules that a project creates are not assigned to it.
    NoAdoption,
    /// One project can fill a table.
    NoShares,
    /// Refusals and events have the names of other projects' objects.
    NamesOthers,
}

#[cfg(test)]
thread_local! {
    pub(super) static PLANTED: std::cell::Cell<Option<ProjectBug>> = const { std::cell::Cell::new(None) };
}

impl ProjectBug {
    #[cfg(test)]
    pub(super) fn is_planted(self) -> bool {
        PLANTED.get() == Some(self)
    }

    #[cfg(not(test))]
    pub(super) const fn is_planted(self) -> bool {
        false
    }
}
