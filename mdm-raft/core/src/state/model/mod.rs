//! The domain types of the state. Their storage format is in `rows`, and their wire format in `pflex_proto::pb`.

mod audit_event;
mod auth;
mod cluster;
mod health;
mod pg;
mod rebuild_job;
mod recovery;
mod snapshot;
mod topology;
mod volume;
mod volume_backup;

pub use crate::pb::pflex::mdm::rows::v1::{
    Chore, DaemonId, DataLoss, HostClaim, HostSecrets, Incoming, IncomingVolume, MdmHost, NodeRecord, NvmeGateway,
    NvmeHost, Peer, PeerKeys, PeerWorker, Point, RemovedHost, Replication, ReplicationMember, Upgrade,
    chore::Kind as ChoreKind, data_loss::Cause as LossCause, upgrade::State as UpgradeState,
};
pub use audit_event::{Event, EventPart, GRACE_EVENT, ObjectEvent, Severity};
pub use auth::{
    io_tokens::{IoToken, Link, TokenChain, TokenUse},
    joining::{CaGeneration, CaKey, JoinToken, JoinTokenId, JoinUse, TrustedCa},
    token_rejections::{RejectedTokens, RejectionCounts, RejectionSource},
    user::{Credential, CredentialId, CredentialKind, Password, TokenHash, User, UserId},
};
pub use cluster::{
    Cluster, Component, ControlDaemon, Counters, EvictionHold, Kind, MdmStores, NodeMetadata, Position, Secret,
    SecretRow,
    exactly_once::{Session, StoredOutcome},
    properties::{Entity, Properties, Revocation},
    settings::{Setting, Settings},
};
pub use health::{
    FAILURE_WINDOWS_MS, FailureHistory, Health, MAX_FAILURES_KEPT, Status, UnreachableServer, describe_clock_skew,
    metric_history::{ClusterMetrics, HeartbeatLog, Heartbeats},
    scrub::{DeviceFaults, PoolScrub, ScrubFindings},
    verification::{Difference, PgVerification},
};
pub use pflex_proto::pb::{Project, SharedAlerts};
pub use pg::{Coding, Pg, ServingSet};
pub use rebuild_job::{Job, JobId, JobKind, JobState, Moment};
pub use recovery::{
    catalog::{CatalogPart, CatalogRecovery},
    leadership_history::{HistoryMatch, Leadership, Lineage},
    pg_reports::{KnownConfig, PgReports},
    reported_tree::ReportedTree,
};
pub use snapshot::{
    barrier::{Barrier, BarrierId, BarrierPurpose, BarrierRequest, BarrierVolume, OpenBarrier, VolumeTree},
    schedule::{FormerName, Minute, Policy, PolicyId, Tick},
    schedule_calendar::Calendar,
};
pub use topology::{
    Addresses, Device, DeviceRefusal, Domain, FaultSet, Freeze, Fullness, FullnessWarning, HistoryRow,
    OutOfSpaceBackoff, PlacementProblem, Pool, Registration, Sdc, Sds, Thresholds, WritePolicy,
};
pub use volume::{Access, Mapping, Protection, TokenMode, Volume, VolumeData};
pub use volume_backup::{
    BackupBase, BackupJob, BackupJobKind, BackupJobResult, BackupJobVolume, BackupRuns, BackupSchedule, BackupTarget,
    FinishedBackupJob, METADATA_SCHEDULE, NewestBackup, TargetId, TargetSecrets, VolumeBackups,
};
