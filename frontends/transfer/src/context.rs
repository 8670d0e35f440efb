//! What the worker's backup jobs and replications share.

use std::sync::Arc;

use pflex_common::mdm::MdmClient;
use pflex_proto::ids::{ClusterId, SdcId};
use pflex_proto::pb::WorkerAssignments;
use tokio::sync::watch;

use crate::{status::StatusBoard, volume::Volumes};

/// The worker's identity and shared services. Cheap to clone.
#[derive(Clone)]
pub struct Context {
    /// The SDC's client of the MDMs.
    pub mdm: MdmClient,
    /// The id of the client that runs this worker.
    pub sdc: SdcId,
    /// The cluster that the client belongs to.
    pub cluster: ClusterId,
    /// The leader's latest assignments. They stay in force while the MDMs are unreachable, because IO tokens fence a
    /// worker that has been replaced.
    pub assignments: watch::Receiver<Arc<WorkerAssignments>>,
    /// What the next poll reports.
    pub status: StatusBoard,
    /// The internal volumes that are mapped to this worker.
    pub volumes: Volumes,
}
