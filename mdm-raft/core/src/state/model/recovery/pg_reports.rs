//! Placement group (PG) configurations from before a restore from backup (safety rule S19).

use std::collections::BTreeMap;

use pflex_erasure::Scheme;
use pflex_proto::ids::{ClusterGeneration, DeviceId, Epoch, Member, PgId, VolatilityId};

/// A PG configuration from the backup, or the last one that a device knew.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KnownConfig {
    /// The cluster generation in which the PG configuration was made.
    pub generation: ClusterGeneration,
    /// The PG's epoch within that cluster generation.
    pub epoch: Epoch,
    /// The PG's primary in this configuration from before the restore from backup, if any.
    pub primary: Option<DeviceId>,
    /// The PG's replicas that had every acknowledged write in this configuration from before the restore.
    pub in_sync: Vec<Member>,
    /// The devices assigned to hold the PG's replicas in this configuration from before the restore.
    pub replicas: Vec<DeviceId>,
    /// The PG's id in write acknowledgements that changes when unflushed writes are lost (safety rule S14).
    pub volatility: VolatilityId,
    /// The reporting device was the primary and may have served IO in this configuration. Informational only: recovery
    /// relies on devices persisting a configuration before they act on it.
    pub served: bool,
    /// The scheme of a coded PG, whose `replicas` are its holders by position.
    pub erasure: Option<Scheme>,
    /// The source of a move in a coded PG. The last of `replicas` has its position.
    pub leaving: Option<DeviceId>,
}

impl KnownConfig {
    /// Returns the sort key for recency. The generation comes first because a restore starts a new epoch sequence.
    pub const fn order(&self) -> (ClusterGeneration, Epoch) {
        (self.generation, self.epoch)
    }

    /// Returns whether `device` is in sync in this PG configuration from before the restore from backup.
    pub fn has_in_sync(&self, device: DeviceId) -> bool {
        self.in_sync.iter().any(|member| member.device == device)
    }
}

/// All configurations of one PG that are known after a restore: the backup's and those that devices reported.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PgReports {
    /// The PG that devices reported after a restore from backup. The restored state may not contain it.
    pub pg: PgId,
    /// The configuration from the backup. After the recovery: the chosen one, kept while the PG waits for a replica.
    pub base: Option<KnownConfig>,
    /// The PG configuration that each device with a current or former replica reported after the restore.
    pub by: BTreeMap<DeviceId, KnownConfig>,
}
