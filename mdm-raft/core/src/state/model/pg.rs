//! Placement groups and their configurations (PacificA: the Raft group is the configuration manager).

use std::collections::{BTreeMap, BTreeSet};

use pflex_erasure::Scheme;
use pflex_proto::ids::{DeviceId, Epoch, Member, PgId, Revision, VolatilityId};

use super::PgVerification;

/// The configuration of a placement group (PG): its primary and in-sync set. Changes only by compare-and-set on the
/// epoch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ServingSet {
    /// The PG's epoch, which grows by one with every configuration change.
    pub epoch: Epoch,
    /// The replica that serves IO; `None` while the PG is unavailable.
    pub primary: Option<DeviceId>,
    /// The replicas that have all acknowledged writes, by incarnation (safety rule S2). Never empty.
    pub in_sync: Vec<Member>,
    /// The volatility id, which tells clients that unflushed writes were lost: it changes when an epoch opens in which
    /// no replica kept them (safety rule S14).
    pub volatility: VolatilityId,
}

impl ServingSet {
    /// Returns the PG's in-sync replica on `device`, if any.
    pub fn member(&self, device: DeviceId) -> Option<&Member> {
        self.in_sync.iter().find(|member| member.device == device)
    }
}

/// What erasure coding adds to a placement group (`state::erasure::holders`).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Coding {
    /// The scheme of the PG's pool.
    pub scheme: Scheme,
    /// The holders, in service or not, that have their shard of every stripe in use, except lost ones. Changes only
    /// with the epoch.
    pub complete: BTreeSet<DeviceId>,
    /// By position: the holder that was replaced, until the position is complete again (`state::erasure::former`).
    pub former: BTreeMap<u32, DeviceId>,
}

impl Coding {
    /// Returns the coding of a PG in which no holder is complete.
    pub const fn unaudited(scheme: Scheme) -> Self {
        Self { scheme, complete: BTreeSet::new(), former: BTreeMap::new() }
    }
}

/// A placement group. Resyncing replicas are not stored explicitly: they are the replicas that are alive but not in
/// sync.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pg {
    /// The PG's id.
    pub id: PgId,
    /// The devices assigned to hold the PG's replicas, with one extra during a replica move. In a coded pool:
    /// the holders, by position.
    pub replicas: Vec<DeviceId>,
    /// The PG's current configuration: its epoch, primary and in-sync set.
    pub config: ServingSet,
    /// Revision that opened the PG's current configuration; its audit event gives the reason. 0 in rows written before
    /// events existed.
    pub since: Revision,
    /// The PG's configuration results from the forced promotion of an out-of-sync replica (safety rule S12).
    pub forced: bool,
    /// The source of a replica move. It leaves once the target, the last of `replicas`, is in sync
    /// (`state::rebuild::moves`).
    pub leaving: Option<DeviceId>,
    /// The replicas that have every acknowledged write until this configuration is activated, which its primary
    /// requests before it serves; a superset of the in-sync set. Empty if the configuration is activated or needs no
    /// activation (`state::pg_activation`).
    pub fallbacks: Vec<Member>,
    /// In a writeback pool: in-sync replicas or fallbacks that restarted and lost their unflushed writes. They do not
    /// serve while another replica may still have those writes (safety rules S2, S14). While there is a primary, this
    /// contains only out-of-sync fallbacks.
    pub lost_unflushed: BTreeSet<DeviceId>,
    /// Set in a coded pool.
    pub coding: Option<Coding>,
    /// No part of the configuration, so it changes without a new epoch.
    pub verification: PgVerification,
}
