//! The leader's task that drives snapshot barriers and volume moves. It wakes on every map change and server report, so
//! a barrier's latency depends on round trips and not on a timer.

use std::{
    collections::{BTreeSet, HashMap},
    time::Duration,
};

use pflex_common::clock::wall_ms;
use pflex_mdm_core::{
    command::{Body, Command, ErrorCode, proto},
    planner::{
        barrier::{AttemptId, BarrierCoordinator, MoveRounds},
        schedules::retention,
    },
    state::{
        State,
        model::{BarrierId, BarrierPurpose},
    },
};
use pflex_mdm_raft::EncodedCommand;
use pflex_proto::{
    ids::{PoolId, Revision},
    pb::{ErrorCause, TreesInForce, layers_order::Order},
};
use tokio::{task::JoinSet, time::MissedTickBehavior};

use super::{Barriers, StreamsState};

/// The poll interval for timeouts and retries. Also the pause after a command that had no effect.
const TICK: Duration = Duration::from_millis(100);
/// The tree revisions that a tick sends to all servers together. Each server gets those of all devices in its pools.
const REVISIONS_PER_TICK: usize = 50_000;

/// The snapshot barrier or volume move that a Raft command applies to. Each has at most one command in flight.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum CommandTarget {
    Barrier(u64),
    Move(u64),
}

impl Barriers {
    /// Runs the driver of snapshot barriers and volume moves whenever this MDM is the leader, until shutdown.
    pub(in crate::api) async fn run(self) {
        let step_down = || self.lock_state().barriers = BarrierCoordinator::default();
        let lead = || async {
            tokio::join!(self.run_as_leader(), self.flatten_in_background());
        };
        self.mdm.while_leader(lead, step_down).await;
    }

    async fn run_as_leader(&self) {
        // After this linearizable read, every snapshot barrier that earlier leaders started is in the applied state,
        // and gets a new attempt.
        while self.mdm.group().read_barrier().await.is_err() {
            tokio::time::sleep(TICK).await;
        }
        let leader_since = Revision(self.mdm.read_local(State::revision).get() + 1);
        let mut rounds = MoveRounds::default();
        let mut proposals = JoinSet::new();
        let mut busy = BTreeSet::new();
        let mut changes = self.mdm.feed().subscribe();
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let mut has_ticked = false;
            tokio::select! {
                _ = tick.tick() => has_ticked = true,
                Ok(()) = changes.changed() => {}
                () = self.report_arrived.notified() => {}
                Some(Ok(target)) = proposals.join_next() => {
                    busy.remove(&target);
                }
            }
            let now = self.mdm.log_time();
            let commands = self.mdm.read_local(|state| {
                let mut streams = self.lock_state();
                let mut actions = streams.barriers.poll(state, leader_since, now);
                streams.send(state, actions.orders);
                if state.volumes().all_moves().next().is_some() {
                    actions.commands.extend(rounds.poll(state, &streams.progress(state), now));
                }
                if has_ticked {
                    streams.send_tree_revisions(state);
                }
                actions.commands
            });
            for body in commands {
                let Some(target) = target_of(&body).filter(|target| busy.insert(*target)) else { continue };
                let service = self.clone();
                proposals.spawn(async move {
                    service.execute(body).await;
                    target
                });
            }
        }
    }

    /// Proposes a command and handles its rejection. If the outcome is unknown, a later poll proposes it again.
    async fn execute(&self, body: Body) {
        if let Some(note) = self.mdm.unrecorded_layer_support(&body) {
            self.propose_step(note).await;
        }
        let ended_tick = match &body {
            Body::EndCut(end) => self.mdm.read_local(|state| {
                state
                    .snapshots()
                    .barrier(BarrierId(end.cut_id))
                    .filter(|barrier| matches!(barrier.purpose, BarrierPurpose::Tick(_)))
                    .map(|barrier| barrier.id)
            }),
            _other => None,
        };
        let refusal = match ended_tick {
            Some(barrier) => self.finish_scheduled_barrier(barrier, body.clone()).await,
            None => self.propose_step(body.clone()).await,
        };
        let Some(refusal) = refusal else { return };
        tracing::debug!(?body, %refusal, "a step of a volume snapshot or volume move was rejected");
        match body {
            Body::EndCut(proto::EndCut { cut_id, attempt, .. })
            | Body::RetryCut(proto::RetryCut { cut_id, attempt }) => {
                let id = AttemptId { barrier: BarrierId(cut_id), attempt };
                let now = self.mdm.log_time();
                match refusal.code() {
                    // The snapshot tree is at its layer limit. Give up, because IO may be blocked on this snapshot
                    // barrier.
                    ErrorCode::Limit => {
                        // The outcome is final, so the caller must not send the request again.
                        let cause = Some(refusal.cause())
                            .filter(|it| *it != ErrorCause::Flattening)
                            .unwrap_or(ErrorCause::Busy);
                        self.lock_state().barriers.give_up(id, cause, refusal.what)
                    }
                    _passing => self.lock_state().barriers.handle_rejection(id, refusal.what, now),
                }
            }
            Body::AdvanceMove(proto::AdvanceMove { to_tree_id, .. }) if refusal.code() == ErrorCode::Precondition => {
                self.propose_step(Body::AbandonMove(proto::AbandonMove {
                    to_tree_id,
                    why: refusal.what,
                    ..Default::default()
                }))
                .await;
            }
            _tried_again => tokio::time::sleep(TICK).await,
        }
    }

    /// Completes a scheduled snapshot's barrier, which also deletes old snapshots. If one of those must be kept,
    /// abandons the barrier; the scheduler starts another.
    async fn finish_scheduled_barrier(&self, barrier: BarrierId, end: Body) -> Option<proto::Error> {
        let _exclusive = self.schedules.lock_out_changes().await;
        if self.mdm.read_local(|state| {
            state
                .snapshots()
                .barrier(barrier)
                .is_some_and(|barrier| retention::barrier_deletes_too_much(state, barrier))
        }) {
            let why =
                "its schedule or an older snapshot changed while it was being taken; it will be retried".to_owned();
            return self
                .propose_step(Body::AbandonCut(proto::AbandonCut { cut_id: barrier.0, why, ..Default::default() }))
                .await;
        }
        self.propose_step(end).await
    }

    /// Proposes `body` and returns its rejection, if any. Skips the check that all MDMs support the command: that ran
    /// when the snapshot barrier, volume move or schedule was created, and a hung MDM would block IO.
    async fn propose_step(&self, body: Body) -> Option<proto::Error> {
        let outcome = self.mdm.group().propose(EncodedCommand::from(Command::internal(wall_ms(), body))).await;
        if outcome.is_err() {
            tokio::time::sleep(TICK).await;
        }
        outcome.ok()?.error().cloned()
    }
}

const fn target_of(body: &Body) -> Option<CommandTarget> {
    match body {
        Body::EndCut(proto::EndCut { cut_id, .. })
        | Body::RetryCut(proto::RetryCut { cut_id, .. })
        | Body::AbandonCut(proto::AbandonCut { cut_id, .. }) => Some(CommandTarget::Barrier(*cut_id)),
        Body::AdvanceMove(proto::AdvanceMove { to_tree_id, .. })
        | Body::AbandonMove(proto::AbandonMove { to_tree_id, .. }) => Some(CommandTarget::Move(*to_tree_id)),
        _not_the_drivers => None,
    }
}

impl StreamsState {
    /// Tells each server which snapshot tree revision each device of its pools has applied, so that it knows when
    /// layers may be merged (layer rule L11). Drops entries of removed devices and components.
    fn send_tree_revisions(&mut self, state: &State) {
        // A round ends before the next begins, so every server has its turn.
        if self.awaiting_revisions.is_empty() && std::mem::take(&mut self.has_unsent_revisions) {
            self.awaiting_revisions.extend(self.streams.keys());
        }
        if self.awaiting_revisions.is_empty() {
            return;
        }
        self.layers.retain(|id, _| state.device(*id).is_some());
        let mut of_pool: HashMap<PoolId, Vec<(u32, u64)>> = HashMap::new();
        for (id, layers) in self.layers.iter().filter(|(_, layers)| layers.trees_revision > 0) {
            if let Some(pool) = state.device(*id).and_then(|device| device.pool) {
                of_pool.entry(pool).or_default().push((id.get(), layers.trees_revision));
            }
        }
        let mut sent = 0;
        while sent < REVISIONS_PER_TICK
            && let Some(sds) = self.awaiting_revisions.pop_first()
        {
            let pools: BTreeSet<PoolId> = state.devices_of(sds).filter_map(|device| device.pool).collect();
            let devices: HashMap<_, _> = pools.iter().filter_map(|pool| of_pool.get(pool)).flatten().copied().collect();
            sent += devices.len();
            self.queue_order(sds, Order::InForce(TreesInForce { devices }));
        }
    }
}
