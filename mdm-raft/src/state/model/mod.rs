//! The domain types of the state. Their storage format is in `rows`, and their wire format in `pflex_proto::pb`.

mod authority;
mod bad_token;
mod calendar;
mod catalog;
mod cluster;
mod cut;
mod event;
mod health;
mod job;
mod known_tree;
mod lineage;
mod pg;
mod policy;
mod properties;
mod recovery;
mod sample;
mod scrub;
mod session;
mod settings;
mod token;
mod topology;
mod user;
mod volume;

pub use authority::{CaGeneration, CaKey, JoinToken, JoinTokenId, JoinUse, TrustedCa};
pub use bad_token::{RejectedTokens, RejectionCounts, RejectionSource};
pub use calendar::Calendar;
pub use catalog::{CatalogPart, CatalogRecovery};
pub use cluster::{
    Cluster, Component, Counters, EvictionHold, Kind, MdmStores, Node, NodeMetadata, Position, Secret, SecretRow,
};
pub use cut::{Barrier, BarrierId, BarrierPurpose, BarrierRequest, BarrierVolume, OpenBarrier, VolumeTree};
pub use event::{Event, EventPart, ObjectEvent, Severity};
pub use health::{
    FAILURE_WINDOWS_MS, FailureHistory, Health, MAX_FAILURES_KEPT, Status, UnreachableServer, describe_clock_skew,
};
pub use job::{Job, JobId, JobKind, JobState, Moment};
pub use known_tree::ReportedTree;
pub use lineage::{HistoryMatch, Leadership, Lineage};
pub use pg::{Pg, ServingSet};
pub use policy::{Minute, Policy, PolicyId, Tick};
pub use properties::{Entity, Properties};
pub use recovery::{KnownConfig, PgReports};
pub use sample::{ClusterMetrics, HeartbeatLog, Heartbeats};
pub use scrub::{DeviceFaults, PoolScrub, ScrubFindings};
pub use session::{Session, StoredOutcome};
pub use settings::{Setting, Settings};
pub use token::{IoToken, Link, TokenChain, TokenUse};
pub use topology::{
    Addresses, Device, DeviceRefusal, Domain, FaultSet, Freeze, Fullness, FullnessWarning, HistoryRow,
    OutOfSpaceBackoff, PlacementProblem, Pool, Registration, Sdc, Sds, WritePolicy,
};
pub use user::{Credential, CredentialId, CredentialKind, Password, TokenHash, User, UserId};
pub use volume::{Access, Mapping, Protection, TokenMode, Volume, VolumeData};
