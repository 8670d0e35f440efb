//! PG split (safety rule S25): how one replica becomes two.
//!
//! The map announces the split together with a newer epoch for both PGs. The replica first leaves its role, as for any
//! new epoch ([`Pg::pause`]). The driver then has the store partition its chunks. [`Pg::split_off`] creates the new
//! PG's state machine, which inherits the configuration (so it waits for the same leases, S6), the watermark, the
//! highest sequence (so none is reused, S4) and the operation records that it may need. Both PGs then enter their
//! new epoch, which begins with reconciliation as usual (S1).

use std::sync::Arc;

use pflex_proto::ids::{ChunkId, PgId};

use super::{
    capacity::blocks::ReservedBlocks,
    effect::Effect,
    leases::Leases,
    primary::Primary,
    replica::{Pg, Role},
    role::leave_role,
    send_gate::SendGate,
    state::{Cx, ReplicaState},
    types::{CoreConfig, EffectTicket, Time},
};

impl<D: Clone> Pg<D> {
    /// Leaves the current role. The replica orders, answers and stores nothing until the next configuration.
    pub fn pause(&mut self, now: Time, leases: &Leases, out: &mut Vec<Effect<D>>) {
        planted!(SplitKeepsRole => return);
        let cx = &mut Cx { now, leases, out };
        let role = std::mem::replace(&mut self.role, Role::Outside);
        if let Some(window) = leave_role(role, &mut self.base, cx) {
            Primary::abandon(window, &self.base, cx);
        }
        self.base.clear_gates();
        self.drive_coder(cx);
    }

    /// Returns the state machine of PG `into`, which takes the chunks for which `is_moved` is true. All of this PG's
    /// store effects must be durable.
    pub fn split_off(&mut self, into: PgId, is_moved: impl Fn(ChunkId) -> bool) -> Self {
        let base = &mut self.base;
        let is_paused = matches!(self.role, Role::Outside);
        planted!(SplitKeepsRole => let is_paused = true);
        debug_assert!(is_paused);
        let mut operations = base.operations.clone();
        operations.retain_inherited(base.committed, &is_moved);
        base.operations.retain_inherited(base.committed, |chunk| !is_moved(chunk));
        let child = ReplicaState {
            id: into,
            own: base.own,
            config: base.config.clone().map(|config| CoreConfig { pg: into, ..config }),
            connected: base.connected.clone(),
            operations,
            last: base.last,
            committed: base.committed,
            watermark_volatility: base.watermark_volatility,
            floor: base.floor,
            issued: EffectTicket(0),
            applied: EffectTicket(0),
            durable: EffectTicket(0),
            durable_gate: SendGate::default(),
            applied_gate: SendGate::default(),
            lease_waits: base.lease_waits.clone(),
            failed: base.failed,
            no_space: base.no_space,
            caught_up: base.caught_up,
            behind: base.behind,
            damaged: base.damaged.extract_if(.., |chunk| is_moved(*chunk)).collect(),
            leaving: base.leaving,
            jitter: base.jitter,
            last_round: base.last_round,
            trees: Arc::clone(&base.trees),
            reserved_blocks: ReservedBlocks::default(),
            may_hold_grant: false,
            max_divergence: base.max_divergence,
            resync_backlog: base.resync_backlog,
            chunk_blocks: base.chunk_blocks,
        };
        Self { base: child, role: Role::Outside, early: None, coder: None }
    }

    /// Takes over the message that a placeholder replica of this PG buffered: peers that split sooner may write to the
    /// new PG before it exists here.
    pub fn adopt_early_message(&mut self, earlier: Self) {
        self.early = earlier.early;
    }
}
