//! The ports that a daemon that has joined offers to other hosts, each with its configuration key.

/// The default port of an MDM's client API.
pub const MDM_API_PORT: u16 = 8_001;
/// The default port of an MDM's Raft peer service.
pub const MDM_RAFT_PORT: u16 = 8_002;

/// The ports of an MDM.
pub const MDM: &[(&str, u16)] = &[("api", MDM_API_PORT), ("raft", MDM_RAFT_PORT)];
/// The ports of a server.
pub const SDS: &[(&str, u16)] = &[("data", 9_700), ("control", 9_100), ("management", 9_200)];
/// The ports of a client.
pub const SDC: &[(&str, u16)] = &[("control", 8_003), ("management", 8_004)];

/// Whether some daemon has this port.
pub(crate) fn contains(port: u16) -> bool {
    [MDM, SDS, SDC].into_iter().flatten().any(|(_, known)| *known == port)
}
