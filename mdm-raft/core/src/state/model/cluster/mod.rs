//! The cluster's identity, id counters, secrets and registered components.

pub(super) mod exactly_once;
pub(super) mod properties;
pub(super) mod settings;

use std::{collections::BTreeMap, fmt};

/// The type of a cluster component is the role of its process: MDM, server, client or web console.
pub use pflex_base::certificate::ProcessRole as Kind;
use pflex_proto::ids::{
    ClientId, ClusterGeneration, ClusterId, DeviceId, DomainId, FaultSetId, KeyId, LogTime, MdmId, PoolId, Revision,
    SdcId, SdsId, StoreUuid, TokenId, VolumeId,
};

use super::{BarrierId, CatalogRecovery, JobId, Lineage, Registration};

/// The cluster's identity, created by the bootstrap command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cluster {
    /// The cluster's id, which is checked on every connection and whenever a store is opened.
    pub id: ClusterId,
    /// The name by which people tell this cluster from others; empty if it has none.
    pub name: String,
    /// The cluster generation, which each restore from backup raises (safety rule S19).
    pub generation: ClusterGeneration,
    /// Id of the secret that currently signs IO tokens.
    pub newest_key: KeyId,
    /// The cluster was restored and the operator has not yet ended the recovery. No placement group is served (safety
    /// rule S19).
    pub recovering: bool,
    /// The last device id in the backup; `None` if the cluster was never restored. Ids between this one and the range
    /// that the restore started belong to devices added after the backup.
    pub devices_of_backup: Option<DeviceId>,
    /// A device of an older build reported after the restore without listing its volumes, so no volume can be flagged
    /// as having no data.
    pub volumes_unnamed: bool,
    /// Last revision of the backup, or of the newest catalog (a server's stored cluster map) that replaced it; 0 if
    /// there was neither.
    pub revision_of_backup: Revision,
    /// The state for adopting the servers' stored cluster maps; `None` unless the cluster was restored by a release
    /// that has them.
    pub catalogs: Option<CatalogRecovery>,
    /// Which Raft leadership wrote which revisions, used to detect MDMs whose files were rolled back.
    pub lineage: Lineage,
    /// The client API requires authentication: a login, or being the owner of the MDM's host.
    pub requires_authentication: bool,
    /// Servers may store what releases before 0.7.0 cannot read, so those are refused. Never unset.
    pub content_checks: bool,
}

impl Cluster {
    /// Creates the record of a new cluster.
    pub fn new(id: ClusterId, newest_key: KeyId, requires_authentication: bool) -> Self {
        Self {
            id,
            name: String::new(),
            generation: ClusterGeneration(1),
            newest_key,
            recovering: false,
            devices_of_backup: None,
            volumes_unnamed: false,
            revision_of_backup: Revision(0),
            catalogs: None,
            lineage: Lineage::default(),
            requires_authentication,
            content_checks: false,
        }
    }
}

/// The store UUID of every MDM id ever used. An id is bound to one store permanently, because a recreated data
/// directory would forget its Raft votes (safety rule S18).
pub type MdmStores = BTreeMap<MdmId, StoreUuid>;

/// The last id that the MDM allocated for each kind of object. Ids are never reused.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[allow(missing_docs, reason = "each field is the space its type names")]
pub struct Counters {
    pub domain: DomainId,
    pub pool: PoolId,
    pub fault_set: FaultSetId,
    pub sds: SdsId,
    pub device: DeviceId,
    pub sdc: SdcId,
    pub node: u32,
    pub volume: VolumeId,
    pub token: TokenId,
    pub client: ClientId,
    pub barrier: BarrierId,
    pub job: JobId,
}

/// The Raft log position of the last command applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Position {
    /// The Raft log index of the last command applied.
    pub revision: Revision,
    /// The log time of the last command applied.
    pub log_time: LogTime,
    /// The leadership history is complete: since it began, every command was applied by a build that maintains it.
    pub keeps_lineage: bool,
    /// The highest command version in the Raft log, including rejected commands. An MDM must support it to replay the
    /// log. 0 means at most 7.
    pub command_version_used: u32,
}

/// The last time the mass-failure guard kept a leader from declaring more than half of the SDSs down (safety rule S23).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EvictionHold {
    /// Id of the MDM that was the leader when the mass-failure guard kept it from declaring most servers down.
    pub by: u64,
    /// Log time at which the mass-failure guard kept the leader from declaring most servers down.
    pub at: LogTime,
}

impl EvictionHold {
    /// No replicas are moved for this long after the mass-failure guard triggers, which covers a few elections and
    /// their grace periods.
    const DURATION_MS: u64 = 60_000;
    /// A leadership transfer takes a second or two, even on a busy machine. A later leadership is unrelated to the
    /// transfer that the mass-failure guard started.
    const LEADER_TRANSFER_MS: u64 = 10_000;

    /// Returns whether the mass-failure guard triggered so recently that the unresponsive servers may still be missing.
    pub fn is_recent(&self, now: LogTime) -> bool {
        now.get().saturating_sub(self.at.get()) < Self::DURATION_MS
    }

    /// Returns whether the Raft leadership that started at `began` resulted from the mass-failure guard's leadership
    /// transfer, and must check the same servers again.
    pub fn caused_leadership(&self, began: LogTime, now: LogTime) -> bool {
        self.is_recent(now) && began.get().saturating_sub(self.at.get()) < Self::LEADER_TRANSFER_MS
    }
}

/// A 32-byte secret that only MDMs and SDSs may see. It is never printed (invariant I7).
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(pub [u8; 32]);

impl Drop for Secret {
    fn drop(&mut self) {
        zeroize::Zeroize::zeroize(&mut self.0);
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// A generation of the cluster secret that signs IO tokens.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SecretRow {
    /// The id of this generation of the cluster secret that signs IO tokens.
    pub key: KeyId,
    /// The key material of this generation of the cluster secret that signs IO tokens.
    pub secret: Secret,
    /// When the last IO token signed with this secret expires; `None` until the secret is retired.
    pub last_expiry: Option<LogTime>,
}

/// Identifies a component. Ids are counted per kind, except that MDMs and consoles share one counter.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Component {
    /// Whether the component is an MDM, a server, a client or a web console.
    pub kind: Kind,
    /// The component's id among those of its type (MDM, server, client or web console).
    pub id: u32,
}

/// A registered MDM or web console. These are discovered through the registry and are not in the cluster map.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ControlDaemon {
    /// The kind and id of the registered MDM or web console.
    pub component: Component,
    /// The name of the registered MDM or web console, unique per kind.
    pub name: String,
    /// What the MDM or web console registered at its latest start.
    pub registration: Registration,
}

/// Information about a component's host, as reported at registration. For display only.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeMetadata {
    /// The cluster component whose host this information describes.
    pub component: Component,
    /// The name of the component's host, as reported at registration.
    pub host_name: String,
    /// The operating system of the component's host.
    pub os: String,
    /// The kernel version of the component's host.
    pub kernel: String,
    /// The CPU architecture of the component's host.
    pub architecture: String,
    /// When the component's host booted, by its own wall clock.
    pub booted_at_ms: u64,
    /// Number of processors that the component's process may use on its host.
    pub cores: u32,
    /// Total memory of the component's host.
    pub memory_bytes: u64,
}
