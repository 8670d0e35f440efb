//! Queries about replicas that are unverified or differ. Nothing but a rebuild may drop one of those.

use std::{fmt, ops::Bound};

use pflex_proto::ids::{PgId, PoolId, VtreeId};

use super::{
    Tag, feature,
    limits::MAX_DIFFERENCES,
    model::{ControlDaemon, Difference, Kind, Pg, Volume},
};

/// Why a PG must keep the replicas that it has.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Unsettled {
    /// Its replicas have not been compared by content.
    Unverified,
    /// The replicas of one of its chunks differ.
    Differing,
}

impl fmt::Display for Unsettled {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unverified => "unverified replicas are compared first (see `pflex status`)",
            Self::Differing => "replicas differ, and are kept until one is chosen (see `pflex volume differences`)",
        })
    }
}

impl Pg {
    /// Returns whether a comparison, which sees only the in-sync replicas, now covers all of them.
    pub fn has_all_replicas_in_sync(&self) -> bool {
        let mut assigned = self.replicas.iter().filter(|device| self.has_replica_on(**device));
        self.config.primary.is_some() && assigned.all(|device| self.config.member(*device).is_some())
    }
}

impl feature::Verification {
    /// Returns why a PG must keep its replicas. Commands use this, so it is `None` before content checks begin: an
    /// older MDM would decide otherwise. Until then the leader proposes no such command.
    pub fn unsettled(&self, pg: &Pg) -> Option<Unsettled> {
        if self.differences_in(pg.id).len() > 0 {
            return Some(Unsettled::Differing);
        }
        (self.has_content_checks() && !pg.verification.is_done).then_some(Unsettled::Unverified)
    }

    /// Returns why a tree must not be copied from its primaries and then deleted, as a volume move does.
    pub fn unsettled_tree(&self, vtree: VtreeId, pool: PoolId) -> Option<Unsettled> {
        if self.differences_of(vtree).len() > 0 {
            return Some(Unsettled::Differing);
        }
        // A single replica has no other to differ from, and `status` does not report its pool.
        let may_differ = |pg: &Pg| pg.replicas.len() > 1 && !pg.verification.is_done;
        let is_unverified = self.has_content_checks() && self.pgs_of(pool).any(may_differ);
        is_unverified.then_some(Unsettled::Unverified)
    }

    /// Returns whether an older MDM or server is known to delay content checks, and with them all moves of replicas.
    pub fn awaits_upgrade(&self) -> bool {
        let is_old_mdm =
            |daemon: &ControlDaemon| daemon.component.kind == Kind::Mdm && !self.is_mdm_upgraded(&daemon.name);
        !self.has_content_checks()
            && (self.outdated_servers().next().is_some() || self.control_daemons().any(is_old_mdm))
    }

    /// Returns the differences after a chunk of a tree, in the order of trees and offsets.
    pub fn differences_after(&self, vtree: VtreeId, index: u64) -> impl Iterator<Item = &Difference> {
        self.differences.range((Bound::Excluded((vtree, index)), Bound::Unbounded))
    }

    /// Returns a tree's differences, in the order of their offsets.
    pub fn differences_of(&self, vtree: VtreeId) -> impl ExactSizeIterator<Item = &Difference> {
        self.differences.range((vtree, 0)..=(vtree, u64::MAX))
    }

    /// Returns a PG's differences.
    pub fn differences_in(&self, pg: PgId) -> impl ExactSizeIterator<Item = &Difference> {
        self.differences.tagged(Tag::DiffersIn(pg))
    }

    /// Returns the trees that have differences.
    pub fn differing_trees(&self) -> impl Iterator<Item = VtreeId> {
        let next = |after: &VtreeId| self.differences_after(*after, u64::MAX).next().map(|it| it.vtree);
        std::iter::successors(next(&VtreeId(0)), next)
    }

    /// Returns whether no further difference can be recorded.
    pub fn is_full(&self) -> bool {
        self.differences.len() >= MAX_DIFFERENCES
    }

    /// Returns the volume by which a tree is named: a user's writable one, if it has one.
    pub fn first_volume_of(&self, vtree: VtreeId) -> Option<&Volume> {
        self.snapshots().volumes_of_tree(vtree).min_by_key(|volume| (volume.is_internal(), volume.frozen))
    }

    /// Returns the names of the servers that have a replica of a PG.
    pub fn servers_of(&self, pg: PgId) -> impl Iterator<Item = &str> {
        let replicas = |pg: &'_ Pg| Vec::from_iter(pg.replicas.iter().copied().filter(|id| pg.has_replica_on(*id)));
        let devices = self.pg(pg).map(replicas).unwrap_or_default();
        devices.into_iter().filter_map(|id| Some(self.sds(self.device(id)?.sds)?.name.as_str()))
    }
}
