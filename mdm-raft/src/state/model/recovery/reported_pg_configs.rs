//! Placement group (PG) configurations from before a restore from backup (S19).

use std::collections::BTreeMap;

use pflex_proto::ids::{ClusterGeneration, DeviceId, Epoch, Member, PgId, VolatilityId};

/// A PG configuration from the backup, or the last one that a device knew.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KnownConfig {
    /// The cluster generation in which the PG configuration was made.
    pub generation: ClusterGeneration,
    /// The PG's epoch within that cluster generation.
    pub epoch: Epoch,
    /// The primary, if any.
    pub primary: Option<DeviceId>,
    /// The replicas that had every acknowledged write.
    pub in_sync: Vec<Member>,
    /// The devices assigned to hold replicas.
    pub replicas: Vec<DeviceId>,
    /// The volatility id sent with write acknowledgements (S14).
    pub volatility: VolatilityId,
    /// The reporting device was the primary and may have served IO in this configuration. Informational only: recovery
    /// relies on devices persisting a configuration before they act on it.
    pub served: bool,
}

impl KnownConfig {
    /// Returns the sort key for recency. The generation comes first because a restore starts a new epoch sequence.
    pub const fn order(&self) -> (ClusterGeneration, Epoch) {
        (self.generation, self.epoch)
    }

    /// Returns whether `device` is in the in-sync set.
    pub fn has_in_sync(&self, device: DeviceId) -> bool {
        self.in_sync.iter().any(|member| member.device == device)
    }
}

/// All configurations of one PG that are known after a restore: the backup's and those that devices reported.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PgReports {
    /// The PG, which the restored state may not contain.
    pub pg: PgId,
    /// The configuration from the backup. After the recovery: the chosen one, kept while the PG waits for a replica.
    pub base: Option<KnownConfig>,
    /// The report of each device that holds or held a replica.
    pub by: BTreeMap<DeviceId, KnownConfig>,
}
