//! What components report of their own progress, for stall detection (`api::health::stalls`).

use pflex_proto::pb;

/// The part of a health report that shows whether a component is making progress.
#[derive(Clone, Debug, Default)]
pub(crate) struct ProgressReport {
    /// The revision of a client's cluster map, from its health report.
    pub(crate) map_revision: Option<u64>,
    /// A client's volumes with an IO that has long been retried.
    pub(crate) waiting: Vec<pb::WaitingIo>,
    /// A client's failed attachments.
    pub(crate) failed: Vec<pb::WaitingIo>,
    /// The file system of the reporting MDM, if it is short of space.
    pub(crate) disk: Option<pb::DiskShortage>,
    /// A client's keys for unwrapping volume encryption keys, and the encrypted volumes that it cannot open with them.
    pub(crate) volume_keys: Option<pb::VolumeKeyReport>,
    /// Why the OTLP export of the process keeps failing; empty if it does not.
    pub(crate) export_failure: String,
    /// What a server reports about its devices.
    pub(crate) problems: Option<pb::DeviceProblems>,
    /// The active servers that a server could not ask for an attestation.
    pub(crate) unreached_attesters: Vec<pflex_proto::ids::SdsId>,
    /// The network paths that the process avoids.
    pub(crate) paths: Vec<pb::PathReport>,
}
