//! What holds for a replica after every event. It is asserted in release builds too: a replica with a wrong state must
//! stop before its effects reach a disk or a client.
//!
//! A failure aborts the server, so only a bug in this process may cause one. Nothing here depends on what a peer, the
//! MDM or a disk reports. For example, a secondary's watermark comes from the primary, and may exceed its last write.

use super::{
    limits::MAX_IN_FLIGHT,
    primary::Primary,
    replica::{Pg, Role},
    state::ReplicaState,
    types::CoreConfig,
};

macro_rules! invariant {
    ($base:ident, $holds:expr, $rule:literal) => {
        assert!($holds, "PG {} in epoch {} breaks an invariant: {}", $base.id, $base.epoch(), $rule)
    };
}

impl<D: Clone> Pg<D> {
    pub(super) fn assert_invariants(&self) {
        // A planted bug tests the simulator's checkers, so it must get as far as them.
        #[cfg(any(test, feature = "testing"))]
        if super::testing::bugs::PLANTED.get().is_some() {
            return;
        }
        let base = &self.base;
        invariant!(base, base.applied.max(base.durable) <= base.issued, "only issued changes complete");
        invariant!(base, base.floor <= base.last, "no stored sequence is assigned again (S4)");
        invariant!(base, base.failed || !base.behind, "a rolled-back replica counts as failed (S26)");
        let Some(config) = &base.config else { return };
        let has_its_role = match &self.role {
            Role::Primary(_) => config.primary_member() == Some(base.own),
            Role::Secondary(_) | Role::NoPrimary => config.in_sync.contains(&base.own),
            Role::Joiner(_) => config.in_sync.iter().all(|member| member.device != base.own.device),
            Role::Outside => true,
        };
        invariant!(base, has_its_role, "the configuration gives this incarnation its role (S2)");
        if let Role::Primary(primary) = &self.role {
            primary.assert_invariants(base, config);
        }
    }
}

impl<D: Clone> Primary<D> {
    fn assert_invariants(&self, base: &ReplicaState<D>, config: &CoreConfig) {
        invariant!(base, self.window.len() <= MAX_IN_FLIGHT, "the window is bounded");
        if let Some(joiner) = self.membership.proposed_joiner() {
            let is_awaited = self.resync.as_ref().is_some_and(|resync| resync.member() == joiner && resync.is_ready());
            invariant!(base, is_awaited, "writes wait for a proposed joiner (S3)");
        }
        if base.failed {
            return invariant!(base, self.window.len() == 0, "a failed primary has no write to acknowledge (S4)");
        }
        if !self.is_serving() {
            return invariant!(base, self.resync.is_none(), "reconciliation precedes any resync (S1)");
        }
        invariant!(base, !config.needs_activation, "only an activated epoch serves (S11)");
        let others = config.in_sync.iter().filter(|member| **member != base.own);
        let awaited = self.secondaries.iter().map(|secondary| &secondary.member);
        invariant!(base, others.eq(awaited), "writes wait for every in-sync replica (S4)");
        let acknowledged = self.last_acknowledged(base);
        invariant!(base, acknowledged.0 + self.window.len() as u64 == base.last.0, "the order has no gaps (S4)");
        invariant!(base, base.committed <= acknowledged, "the watermark covers no write in flight (S1)");
        invariant!(base, base.committed == acknowledged || config.writeback, "acknowledged writes are durable (S14)");
    }
}
