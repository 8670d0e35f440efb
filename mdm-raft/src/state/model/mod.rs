//! The domain types of the state. Their storage format is in `rows`, and their wire format in `pflex_proto::pb`.

mod audit_event;
mod auth;
mod cluster;
mod health;
mod job;
mod pg;
mod recovery;
mod snapshot;
mod topology;
mod volume;

pub use audit_event::{Event, EventPart, ObjectEvent, Severity};
pub use auth::{
    ca::{CaGeneration, CaKey, JoinToken, JoinTokenId, JoinUse, TrustedCa},
    io_token::{IoToken, Link, TokenChain, TokenUse},
    rejected_tokens::{RejectedTokens, RejectionCounts, RejectionSource},
    user::{Credential, CredentialId, CredentialKind, Password, TokenHash, User, UserId},
};
pub use cluster::{
    Cluster, Component, Counters, EvictionHold, Kind, MdmStores, Node, NodeMetadata, Position, Secret, SecretRow,
    exactly_once::{Session, StoredOutcome},
    properties::{Entity, Properties},
    settings::{Setting, Settings},
};
pub use health::{
    FAILURE_WINDOWS_MS, FailureHistory, Health, MAX_FAILURES_KEPT, Status, UnreachableServer, describe_clock_skew,
    samples::{ClusterMetrics, HeartbeatLog, Heartbeats},
    scrub::{DeviceFaults, PoolScrub, ScrubFindings},
};
pub use job::{Job, JobId, JobKind, JobState, Moment};
pub use pg::{Pg, ServingSet};
pub use recovery::{
    catalog::{CatalogPart, CatalogRecovery},
    log_lineage::{HistoryMatch, Leadership, Lineage},
    pg_reports::{KnownConfig, PgReports},
    reported_tree::ReportedTree,
};
pub use snapshot::{
    barrier::{Barrier, BarrierId, BarrierPurpose, BarrierRequest, BarrierVolume, OpenBarrier, VolumeTree},
    calendar::Calendar,
    schedule::{Minute, Policy, PolicyId, Tick},
};
pub use topology::{
    Addresses, Device, DeviceRefusal, Domain, FaultSet, Freeze, Fullness, FullnessWarning, HistoryRow,
    OutOfSpaceBackoff, PlacementProblem, Pool, Registration, Sdc, Sds, WritePolicy,
};
pub use volume::{Access, Mapping, Protection, TokenMode, Volume, VolumeData};
