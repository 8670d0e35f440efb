//! A replica's role and progress, for status output and metrics.

use pflex_proto::ids::{Epoch, Member, Sequence};

use super::{
    primary::Phase,
    rebuild::source::Resync,
    replica::{Pg, Role},
    state::ReplicaState,
    types::ResyncStall,
};

/// A replica's state, for status output and metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PgStatus {
    /// This replica's role in its PG, such as primary or secondary, for status output.
    pub role: RoleName,
    /// The epoch of the PG configuration that this replica is using.
    pub epoch: Epoch,
    /// The highest write sequence number that this replica has applied or seen.
    pub last: Sequence,
    /// The watermark: the highest write sequence known to be durable on every in-sync replica.
    pub committed: Sequence,
    /// The number of writes that the primary has ordered but not yet committed.
    pub in_flight: usize,
    /// The replica that this primary is resyncing, and an estimate of the chunks left once there is one.
    pub joining: Option<(Member, Option<usize>)>,
    /// Why this primary's resync of an out-of-sync replica is stalled, if it is.
    pub stall: Option<ResyncStall>,
    /// This replica could not apply a write.
    pub failed: bool,
}

/// A replica's role in its PG, as shown in status output.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RoleName {
    /// The PG's configuration does not name this incarnation of the device, so the replica has no role.
    Outside,
    /// A primary that does not serve yet, because it is making the in-sync replicas identical for its new epoch.
    Opening {
        /// Chunks that the new primary has yet to compare; zero while it collects chunk lists or waits out leases.
        remaining: usize,
    },
    /// Primary that is serving clients.
    Serving,
    /// An in-sync replica that applies the writes of the PG's primary.
    Secondary {
        /// Whether the secondary has been reconciled with the primary in this epoch and accepts writes.
        opened: bool,
    },
    /// An in-sync replica of a PG that has no primary.
    NoPrimary,
    /// An out-of-sync replica that waits for or receives a resync.
    Joiner,
}

impl<D: Clone> Pg<D> {
    /// Returns this replica's role and progress, for status output and metrics.
    pub fn status(&self) -> PgStatus {
        let (role, in_flight, joining) = match &self.role {
            Role::Outside => (RoleName::Outside, 0, None),
            Role::NoPrimary => (RoleName::NoPrimary, 0, None),
            Role::Joiner(_) => (RoleName::Joiner, 0, None),
            Role::Secondary(secondary) => (RoleName::Secondary { opened: secondary.is_opened() }, 0, None),
            Role::Primary(primary) => {
                let role = match &primary.phase {
                    Phase::Opening(reconcile) => RoleName::Opening { remaining: reconcile.remaining() },
                    Phase::Serving => RoleName::Serving,
                };
                let joining = primary.resync.as_ref().map(|join: &Resync| (join.member(), join.remaining()));
                (role, primary.in_flight(), joining)
            }
        };
        let stall = match &self.role {
            Role::Primary(primary) => {
                let resync = primary.resync.as_ref();
                // Do not report the previous attempt's stall while the current attempt is copying chunks.
                let is_copying = resync.is_some_and(Resync::has_copied);
                let still_applies =
                    |stall: &ResyncStall| !is_copying || matches!(stall, ResyncStall::CannotApply { .. });
                resync
                    .and_then(Resync::stall_reason)
                    .or_else(|| primary.membership.stall_reason().filter(still_applies))
            }
            Role::Secondary(_) | Role::Joiner(_) | Role::Outside | Role::NoPrimary => None,
        };
        let ReplicaState { last, committed, .. } = self.base;
        let failed = self.base.failed && !self.base.behind && !self.base.leaving;
        PgStatus { role, epoch: self.base.epoch(), last, committed, in_flight, joining, stall, failed }
    }
}
