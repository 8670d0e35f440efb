//! What components report of their own progress, and what the leader finds stuck (`api::health::stalls`).

use pflex_proto::pb;

/// The part of a health report that shows whether a component is making progress.
#[derive(Clone, Debug, Default)]
pub(crate) struct ProgressReport {
    /// The revision of a client's cluster map, from its health report. Release 0.3.0 does not report it.
    pub(crate) map_revision: Option<u64>,
    /// A client's volumes with an IO that has long been retried.
    pub(crate) waiting: Vec<pb::WaitingIo>,
    /// The file system of the reporting MDM, if it is short of space.
    pub(crate) disk: Option<pb::DiskShortage>,
    /// A client's keys for unwrapping volume encryption keys, and the encrypted volumes that it cannot open with them.
    pub(crate) volume_keys: Option<pb::VolumeKeyReport>,
}

/// One stall warning: a lagging map or Raft log, blocked IO, or a stuck job that the MDM leader found.
#[derive(Clone, Debug)]
pub(crate) struct Stall {
    /// A short label for the process log, which also distinguishes stall warnings about the same object.
    pub(crate) kind: &'static str,
    /// The object that a stall warning is about, as kind and name (`volume v1`).
    pub(crate) object: String,
    /// Other objects whose `pflex why` output shows this stall warning.
    pub(crate) related: Vec<String>,
    pub(crate) is_critical: bool,
    pub(crate) why: String,
}

impl Stall {
    pub(crate) const fn warning(kind: &'static str, object: String, why: String) -> Self {
        Self { kind, object, related: Vec::new(), is_critical: false, why }
    }
}
