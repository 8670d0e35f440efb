//! One turn of the event loop. It reads the ready sockets, runs the cores, sends, submits the disk IO, and reaps what
//! has completed. No other task runs in between, and a small read passes no channel.
//!
//! **Invariant:** the loop sleeps only after it has polled every source since the last change that could make one ready.

use std::{
    future::poll_fn,
    mem,
    ops::ControlFlow::{self, Break, Continue},
    pin::{Pin, pin},
    sync::atomic::Ordering,
    task::{Context, Poll},
    time::Duration,
};

use pflex_common::wakeups::WakeFlag;
use tokio::{
    sync::oneshot,
    task::{coop::unconstrained, yield_now},
    time::{Instant, Interval, MissedTickBehavior, Sleep},
};

use super::{
    HeldByInbox, Worker,
    group_commit::GroupCommit,
    held_frames::{HeldFrames, needed_chunk},
    settle::Dependency,
};
use crate::{
    io_authorization::ConnectionId,
    planted_bugs,
    replication::limits,
    worker::{
        context::commands::Command,
        disk::reader::{ReadCompletion, is_read_beside_row},
        network::{connection_table::Inbox, socket::Incoming},
    },
};

/// Maximum number of frames that a turn takes from one inbox, and of commands that go before them.
pub(super) const MAX_BATCH: usize = 64;
/// The same bound in bytes, so that a large write goes to the secondaries before the next one is read.
const MAX_BATCH_BYTES: usize = 1 << 20;
/// How often a turn continues with what the disk has completed meanwhile.
const MAX_DISK_ROUNDS: usize = 4;

/// The confirmation that a stopped loop owes.
type Stopped = Option<oneshot::Sender<()>>;

/// What follows a turn.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Next {
    /// Work is left: look at the sockets, and continue.
    Work,
    /// Busy polling.
    Poll,
    Sleep,
}

/// The state that only the turns need.
struct Turns<'a> {
    /// Woken by the tick, and by all channels but that of completed reads.
    rare: WakeFlag,
    tick: Interval,
    /// Ends with the next round of lease requests, or the next snapshot gate.
    pause: Pin<&'a mut Sleep>,
    gathering: GroupCommit,
    fetched: Vec<ReadCompletion>,
    /// The next turn settles even without input.
    must_settle: bool,
    /// The consecutive turns in which the frames of peers and clients have waited for commands.
    command_turns: usize,
}

impl Worker {
    /// Runs one device's event loop until it is told to stop.
    pub(crate) async fn run(mut self) {
        let mut tick = tokio::time::interval(limits::TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let pause = pin!(tokio::time::sleep(Duration::ZERO));
        let (rare, gathering, fetched) = Default::default();
        let mut turns = Turns { rare, tick, pause, gathering, fetched, must_settle: true, command_turns: 0 };
        let stopped = loop {
            // A turn has its own bounds. Those of the runtime would leave replies unsent.
            let next = match unconstrained(poll_fn(|context| Poll::Ready(self.turn(context, &mut turns)))).await {
                Continue(next) => next,
                Break(stopped) => break stopped,
            };
            self.env.counters.loop_iterations.fetch_add(1, Ordering::Relaxed);
            match if self.advance_split().await { Next::Work } else { next } {
                Next::Work => yield_now().await,
                Next::Poll => {
                    self.busy_poll.yield_cpu();
                    yield_now().await;
                }
                Next::Sleep => until_woken().await,
            }
        };
        self.stop(stopped).await;
    }

    fn turn(&mut self, context: &mut Context<'_>, turns: &mut Turns<'_>) -> ControlFlow<Stopped, Next> {
        let mut has_input = self.connections.collect_ready(context.waker());
        // Leases and the tick that renews them come before all data.
        has_input |= self.receive(Inbox::Leases);
        let has_more_commands = self.poll_rare(context, turns)?;
        has_input |= self.poll_disk(context, turns);
        // With a batch of frames after each command, a busy device would fall behind the cluster map. It would then
        // refuse requests, and their retries would keep it busy.
        if has_more_commands && turns.command_turns < MAX_BATCH {
            turns.command_turns += 1;
        } else {
            turns.command_turns = 0;
            has_input |= self.receive_data();
        }
        // This sends the frames for the secondaries before the local journal write starts.
        if has_input || turns.must_settle {
            self.settle();
        }
        if !turns.gathering.waits(self.store.may_batch(), has_input) {
            self.store.end_batching();
        }
        let is_disk_idle = (0..MAX_DISK_ROUNDS).any(|_| {
            let has_completed = self.poll_disk(context, turns);
            if has_completed {
                self.settle();
            }
            !has_completed
        });
        self.renew_credit();
        Continue(self.plan_next(context, turns, is_disk_idle))
    }

    /// Handles a batch of the peers' frames, and of the clients' if that leaves none. Returns whether it looked.
    fn receive_data(&mut self) -> bool {
        let mut has_input = false;
        while planted_bugs::has_no_flow_control() && self.connections.is_readable(Inbox::Clients) {
            let Some(incoming) = self.connections.receive(Inbox::Clients) else { break };
            self.on_incoming(incoming);
            has_input = true;
        }
        has_input |= self.release(Inbox::Peers) | self.receive(Inbox::Peers);
        if !self.has_frames(Inbox::Peers) {
            has_input |= self.release(Inbox::Clients) | self.receive(Inbox::Clients);
        }
        has_input
    }

    fn plan_next(&mut self, context: &mut Context<'_>, turns: &mut Turns<'_>, is_disk_idle: bool) -> Next {
        let gate = self.heads.expires_at().map(|at| at.since(self.env.time()));
        let pause = self.renewal.time_until_round().into_iter().chain(gate).min();
        let is_pause_over = pause.is_some_and(|pause| {
            turns.pause.as_mut().reset(Instant::now() + pause);
            turns.pause.as_mut().poll(context).is_ready()
        });
        let has_background_work = self.has_background_work() || self.lister.has_work();
        turns.must_settle = has_background_work || pause.is_some();
        self.busy_poll.set_load(self.requests.pending().ids().len(), self.store.write_stats().pending_changes);
        let has_frames = [Inbox::Leases, Inbox::Peers, Inbox::Clients].into_iter().any(|it| self.has_frames(it));
        if has_frames || has_background_work || is_pause_over || !is_disk_idle || self.store.may_batch() {
            Next::Work
        } else if self.busy_poll.polls_again() {
            Next::Poll
        } else {
            Next::Sleep
        }
    }

    /// Handles one event of each rare source, so that none can starve another. Returns whether more commands wait.
    fn poll_rare(&mut self, task: &Context<'_>, turns: &mut Turns<'_>) -> ControlFlow<Stopped, bool> {
        let Some(context) = &mut turns.rare.take(task.waker()) else { return Continue(false) };
        if let Poll::Ready(command) = self.receivers.commands.poll_recv(context) {
            match command {
                Some(Command::Stop(done)) => return Break(Some(done)),
                None => return Break(None),
                Some(command) => self.on_command(command),
            }
            self.end_rare_event(context);
        }
        if turns.tick.poll_tick(context).is_ready() {
            self.on_tick();
            // A slow tick must not make the next one due at once.
            turns.tick.reset();
            self.end_rare_event(context);
        }
        if let Poll::Ready(Some(link)) = self.receivers.links.poll_recv(context) {
            let (links, mut cx) = self.link_io();
            links.on_link(&mut cx, link);
            self.end_rare_event(context);
        }
        if let Poll::Ready(Some(member)) = self.receivers.refused.poll_recv(context) {
            self.dead_peers.on_refused(&self.env, &self.links, &mut self.pgs, member);
            self.end_rare_event(context);
        }
        if let Poll::Ready(Some(result)) = self.receivers.configs_persisted.poll_recv(context) {
            self.on_configs_persisted(result);
            self.end_rare_event(context);
        }
        if let Poll::Ready(Some(forgotten)) = self.receivers.rows_deleted.poll_recv(context) {
            self.stale_replicas.on_row_deleted(self.store.narrow(), &mut self.pgs, forgotten);
            self.end_rare_event(context);
        }
        Continue(!self.receivers.commands.is_empty())
    }

    /// Settles, and has the next turn poll again: a source that was ready has registered no waker.
    fn end_rare_event(&mut self, context: &Context<'_>) {
        context.waker().wake_by_ref();
        self.settle();
    }

    /// Starts the store's IO, and handles what has completed. Returns whether anything has.
    fn poll_disk(&mut self, context: &mut Context<'_>, turns: &mut Turns<'_>) -> bool {
        let mut has_completed = false;
        if let Poll::Ready(durable) = self.store.poll_batching(context) {
            self.on_durable(durable);
            self.run_cores_for(Dependency::NextInBatch);
            has_completed = true;
        }
        let _count = self.receivers.read_completions.poll_recv_many(context, &mut turns.fetched, MAX_BATCH);
        for fetched in turns.fetched.drain(..) {
            self.busy_poll.note_event();
            self.disk_reader().on_completion(fetched);
            self.run_cores_for(Dependency::NextInBatch);
            has_completed = true;
        }
        has_completed | self.requests.replica_reads.poll(context, &self.env, &mut self.connections)
    }

    /// While the journal is full, client requests wait. Other replicas are still served, so that servers cannot
    /// deadlock (safety rule S24).
    fn serves(&self, inbox: Inbox) -> bool {
        inbox != Inbox::Clients || self.store.write_stats().waiting_changes == 0
    }

    fn may_receive(&self, inbox: Inbox) -> bool {
        self.connections.is_readable(inbox) && self.serves(inbox) && self.held.of(inbox).has_capacity()
    }

    fn may_release(&self, inbox: Inbox) -> bool {
        self.held.of(inbox).has_loaded(&self.store) && self.serves(inbox)
    }

    fn has_frames(&self, inbox: Inbox) -> bool {
        self.may_receive(inbox) || self.may_release(inbox)
    }

    /// Handles a batch of an inbox's messages, except those that must wait for a chunk row. Returns whether it looked.
    fn receive(&mut self, inbox: Inbox) -> bool {
        if !self.may_receive(inbox) {
            return false;
        }
        let mut frames = 0;
        let mut bytes = 0;
        while frames < MAX_BATCH
            && bytes < MAX_BATCH_BYTES
            && let Some(incoming) = self.connections.receive(inbox)
        {
            let mut chunk = None;
            if let Incoming::Frame(id, frame) = &incoming
                && let Some(connection) = self.connections.get(*id)
            {
                bytes += frame.payload.len();
                chunk = needed_chunk(connection.remote, frame, |session| self.clients.sessions().is_open(*id, session))
                    .filter(|_| !is_read_beside_row(&self.env, &self.store, frame));
            }
            frames += 1;
            if let Some(incoming) = self.held.of_mut(inbox).admit(self.store.narrow(), incoming, chunk) {
                self.on_incoming(incoming);
            }
        }
        true
    }

    /// Handles a batch of the held messages whose chunk rows have arrived. Returns whether it looked.
    fn release(&mut self, inbox: Inbox) -> bool {
        if !self.may_release(inbox) {
            return false;
        }
        let mut cursor = ConnectionId(0);
        for _ in 0..MAX_BATCH {
            let Some(incoming) = self.held.of_mut(inbox).release(self.store.narrow(), &mut cursor) else { break };
            self.on_incoming(incoming);
        }
        true
    }
}

impl HeldByInbox {
    const fn of(&self, inbox: Inbox) -> &HeldFrames {
        match inbox {
            Inbox::Leases => &self.leases,
            Inbox::Peers => &self.peers,
            Inbox::Clients => &self.clients,
        }
    }

    const fn of_mut(&mut self, inbox: Inbox) -> &mut HeldFrames {
        match inbox {
            Inbox::Leases => &mut self.leases,
            Inbox::Peers => &mut self.peers,
            Inbox::Clients => &mut self.clients,
        }
    }
}

/// Suspends the task until one of the wakers that it has registered is woken.
async fn until_woken() {
    let mut has_slept = false;
    poll_fn(|_| if mem::replace(&mut has_slept, true) { Poll::Ready(()) } else { Poll::Pending }).await;
}

#[cfg(test)]
mod tests {
    use pflex_proto::{auth::io_token::Secret, frame::FrameKind, ids::KeyId};

    use super::*;
    use crate::worker::testing::loopback::{Fixture, run};

    /// Queues a session request, `backlog` commands, and then the key that the request needs. Returns the reply.
    async fn reply_beside(backlog: usize) -> FrameKind {
        let device = Fixture::start(true).await;
        let secret = Secret::new(KeyId(1), &[6; 32]);
        let mut socket = device.queue_session(&secret);
        (0..backlog).for_each(|_| device.queue(Command::Scrub(None)));
        device.queue(Command::Secrets(vec![secret]));
        assert_eq!(socket.next().await.header.kind, FrameKind::HelloReply);
        socket.next().await.header.kind
    }

    #[tokio::test]
    async fn queued_commands_go_before_requests() {
        run(async { assert_eq!(reply_beside(MAX_BATCH / 2).await, FrameKind::SessionOpened) }).await;
    }

    #[tokio::test]
    async fn a_flood_of_commands_does_not_starve_requests() {
        run(async { assert_eq!(reply_beside(MAX_BATCH * 8).await, FrameKind::Refusal) }).await;
    }
}
