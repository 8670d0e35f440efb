//! Which command version each earlier release applies. Processes register with the name of their release, so this is
//! known even of a member that is down.

/// Each earlier release and the newest Raft command version that it applies, oldest first. A release is added here when
/// the workspace's version is raised past it.
const EARLIER: [(&str, u32); 6] =
    [("0.1.0", 7), ("0.2.0", 8), ("0.3.0", 8), ("0.4.0", 9), ("0.5.0", 10), ("0.6.0", 11)];

/// The state records the highest command version that it has applied only above this one. Older members would not
/// record it, and all members must have the same rows.
pub const LAST_UNRECORDED_VERSION: u32 = 7;

/// Returns the newest command version that an earlier release applies, or `None` for this release, later ones and
/// unknown names.
pub fn command_version_of(release: &str) -> Option<u32> {
    EARLIER.iter().find(|(name, _)| *name == release).map(|(_, version)| *version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_build_is_not_taken_for_an_earlier_release() {
        assert_eq!(command_version_of(env!("CARGO_PKG_VERSION")), None);
    }
}
