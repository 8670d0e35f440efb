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

pub use authority::{Authority, AuthorityKey, Generation, JoinToken, JoinTokenId, JoinUse};
pub use bad_token::{BadSource, BadTokens, Flaws};
pub use calendar::Calendar;
pub use catalog::{CatalogPart, CatalogRecovery};
pub use cluster::{
    Cluster, Component, Counters, EvictionHold, Kind, MdmStores, Node, NodeMetadata, Position, Secret, SecretRow,
};
pub use cut::{Cut, CutId, CutRequest, CutVolume, OpenCut, Purpose, VolumeTree};
pub use event::{Event, EventPart, Severity, Told};
pub use health::{Health, LOSS_WINDOWS_MS, Losses, MAX_LOSSES_KEPT, Status, Unreached, clock_words};
pub use job::{Job, JobId, JobKind, JobState, Moment};
pub use known_tree::KnownTree;
pub use lineage::{Leadership, Lineage, Verdict};
pub use pg::{Pg, ServingSet};
pub use policy::{Minute, Policy, PolicyId, Tick};
pub use properties::{Entity, Properties};
pub use recovery::{GroupReports, KnownConfig};
pub use sample::{ClusterMetrics, HeartbeatLog, Heartbeats};
pub use scrub::{DeviceFaults, PoolScrub, ScrubFound};
pub use session::{KeptOutcome, Session};
pub use settings::{Setting, Settings};
pub use token::{IoToken, Link, TokenChain, TokenUse};
pub use topology::{
    Addresses, Device, DeviceRefusal, Domain, FaultSet, Filling, Freeze, Fullness, HistoryRow, NoPlace, NoRoom, Pool,
    Registration, Sdc, Sds, WritePolicy,
};
pub use user::{Credential, CredentialId, CredentialKind, Password, TokenHash, User, UserId};
pub use volume::{Access, Mapping, Protection, TokenMode, Volume, VolumeData};
