//! The event loop: take an event, update the state, run the replication cores, execute their effects, flush the
//! sockets.

use std::{
    collections::{HashMap, VecDeque},
    future::poll_fn,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use pflex_common::{
    clock::{LogTimeFollower, MonotonicTime},
    frames::Frame,
    map::ClusterMap,
};
use pflex_proto::ids::{ClusterId, DeviceId, Member, PgId};
use tokio::{
    sync::{mpsc, oneshot},
    time::MissedTickBehavior,
};

use super::{
    accounts::Accounts,
    census::Census,
    command::{Command, Report},
    connection::Incoming,
    connections::{Connections, Inboxes, Party},
    cuts::Closings,
    deaths::{self, Deaths},
    departed::{self, Departed},
    effects::Fetched,
    gate::Gate,
    gathering::Gathering,
    handle::DeviceCounters,
    heads::Heads,
    known_trees::KnownTrees,
    links::{LinkUp, Links},
    memory::Memory,
    merging::Merging,
    moves::Moves,
    orphans::{Orphans, SWEEP_EVERY},
    pending::{Asks, Pending, PendingRequests},
    polling::Polling,
    renewal::Renewal,
    resync::Resync,
    scrub::Scrub,
    slot::Slot,
    sorting::Unsorted,
    thread::WorkerConfig,
};
use crate::{
    admission::{ConnectionId, Heard, Sessions, Surroundings},
    payload::Payload,
    replication::{Effect, Event, Leases, Time, Trees, limits},
    store::{self, MetaError, PgReport, Store},
};

/// Maximum number of frames processed before the loop checks its other sources.
const BATCH: usize = 64;
/// Interval between scans for stale replicas, and other housekeeping.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How often token uses go to the MDM.
const USES_EVERY: Duration = Duration::from_secs(5);

/// All state of one device's data thread.
pub(super) struct Worker {
    pub(super) cluster: ClusterId,
    pub(super) own: Member,
    pub(super) store: Store,
    pub(super) leases: Leases,
    pub(super) slots: HashMap<PgId, Slot>,
    pub(super) recovered: HashMap<PgId, PgReport>,
    pub(super) connections: Connections,
    pub(super) links: Links,
    pub(super) deaths: Deaths,
    pub(super) sessions: Sessions,
    pub(super) pending: PendingRequests,
    pub(super) map: Arc<ClusterMap>,
    /// The trees of layered volumes, as last passed to the replication cores.
    pub(super) trees: Arc<Trees>,
    pub(super) known_trees: KnownTrees,
    pub(super) heads: Heads,
    pub(super) gate: Gate,
    pub(super) closings: Closings,
    pub(super) merging: Merging,
    pub(super) census: Census,
    pub(super) moves: Moves,
    /// In the simulator, supplies the time and captures messages to other replicas.
    #[cfg(test)]
    pub(super) tap: Option<super::sim::Tap>,
    pub(super) log_time: LogTimeFollower,
    pub(super) events: VecDeque<(PgId, Event<Payload>)>,
    pub(super) accounts: Accounts,
    pub(super) counters: Arc<DeviceCounters>,
    pub(super) reports: mpsc::Sender<Report>,
    /// Unbounded, but has one message per store read in flight, and the replication cores limit those.
    pub(super) fetched: mpsc::UnboundedSender<Fetched>,
    pub(super) renewal: Renewal,
    pub(super) orphans: Orphans,
    pub(super) memory: Memory,
    pub(super) departed: Departed,
    pub(super) resync: Resync,
    pub(super) scrub: Scrub,
    /// A pending PG split: the pool's PG count has grown, and the store has not been split yet.
    pub(super) unsorted: Option<Unsorted>,
    /// Unbounded, but has one message per configuration row being deleted.
    pub(super) forgotten: mpsc::UnboundedSender<(PgId, Result<(), MetaError>)>,
    lanes: Lanes,
    polling: Polling,
    last_uses: MonotonicTime,
    last_sweep: MonotonicTime,
    last_look: MonotonicTime,
}

/// The receiving ends of the event loop's channels.
struct Lanes {
    commands: mpsc::Receiver<Command>,
    incoming: Inboxes,
    fetched: mpsc::UnboundedReceiver<Fetched>,
    links: mpsc::Receiver<LinkUp>,
    refused: mpsc::Receiver<Member>,
    /// Unbounded, but has one message per map with changes, and maps arrive one at a time.
    remembered: mpsc::UnboundedReceiver<Result<(), MetaError>>,
    forgotten: mpsc::UnboundedReceiver<(PgId, Result<(), MetaError>)>,
}

impl Worker {
    pub(super) fn new(config: WorkerConfig, counters: Arc<DeviceCounters>, commands: mpsc::Receiver<Command>) -> Self {
        let (connections, incoming) = Connections::new();
        let (fetched, fetched_receiver) = mpsc::unbounded_channel();
        let (links, link_receiver) = Links::new(config.cluster, config.own);
        let (deaths, refused) = Deaths::new();
        let (memory, remembered) = Memory::new(config.opened.configs.clone());
        let (forgotten, forgotten_receiver) = mpsc::unbounded_channel();
        let data = config.opened.pgs.iter().map(|report| report.pg);
        let rests = departed::rests(data, config.opened.configs.iter().map(|(pg, _)| *pg));
        let departed = Departed::new(config.own.device, config.registered, config.departed_grace, rests);
        let opened_at = Time(u64::try_from(config.opened_at.since_boot().as_nanos()).unwrap_or(u64::MAX));
        Self {
            cluster: config.cluster,
            own: config.own,
            store: config.store,
            leases: Leases::new(config.own, opened_at),
            slots: HashMap::new(),
            recovered: config.opened.pgs.into_iter().map(|report| (report.pg, report)).collect(),
            connections,
            links,
            deaths,
            sessions: Sessions::new(config.cluster, config.own),
            pending: PendingRequests::default(),
            map: Arc::default(),
            trees: Arc::default(),
            known_trees: KnownTrees::new(config.opened.trees),
            heads: Heads::default(),
            gate: Gate::default(),
            closings: Closings::new(),
            merging: Merging::default(),
            census: Census::default(),
            moves: Moves::default(),
            #[cfg(test)]
            tap: None,
            log_time: LogTimeFollower::default(),
            events: VecDeque::new(),
            accounts: Accounts::default(),
            counters,
            reports: config.reports,
            fetched,
            renewal: Renewal::default(),
            orphans: Orphans::default(),
            memory,
            departed,
            resync: Resync::default(),
            scrub: Scrub::default(),
            unsorted: None,
            forgotten,
            lanes: Lanes {
                commands,
                incoming,
                fetched: fetched_receiver,
                links: link_receiver,
                refused,
                remembered,
                forgotten: forgotten_receiver,
            },
            polling: Polling::new(config.busy_poll),
            last_uses: MonotonicTime::now(),
            last_sweep: MonotonicTime::now(),
            last_look: MonotonicTime::now(),
        }
    }

    /// Runs the event loop until told to stop.
    pub(super) async fn run(mut self) {
        let mut tick = tokio::time::interval(limits::TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut peer_frames, mut client_frames) = (Vec::with_capacity(BATCH), Vec::with_capacity(BATCH));
        let mut fetched = Vec::with_capacity(BATCH);
        let mut gathering = Gathering::default();
        let stopped = loop {
            if gathering.is_overdue(self.store.may_gather()) {
                self.store.end_gathering();
            }
            let may_gather = self.store.may_gather();
            // A full journal stops new client requests at their sockets, nothing else (S24).
            let takes_clients = self.store.stats().waiting_changes == 0;
            let gate = self.heads.expires_at().map(|at| at.since(self.time()));
            let pause = self.renewal.pause().into_iter().chain(gate).min();
            tokio::select! {
                biased;
                command = self.lanes.commands.recv() => match command {
                    Some(Command::Stop(done)) => break Some(done),
                    None => break None,
                    Some(command) => self.on_command(command),
                },
                durable = poll_fn(|context| self.store.poll_gathering(context)) => self.on_durable(durable),
                _ = self.lanes.incoming.peers.recv_many(&mut peer_frames, BATCH) => self.on_incoming(&mut peer_frames),
                _ = self.lanes.fetched.recv_many(&mut fetched, BATCH) => {
                    self.polling.note_event();
                    for fetched in fetched.drain(..) {
                        self.on_fetched(fetched);
                        self.decide();
                    }
                }
                Some(link) = self.lanes.links.recv() => self.on_link(link),
                Some(member) = self.lanes.refused.recv() => self.on_refused(member),
                Some(result) = self.lanes.remembered.recv() => self.on_remembered(result),
                Some(forgotten) = self.lanes.forgotten.recv() => self.on_forgotten(forgotten),
                _ = self.lanes.incoming.clients.recv_many(&mut client_frames, BATCH), if takes_clients => {
                    self.on_incoming(&mut client_frames);
                }
                _ = tick.tick() => self.on_tick(),
                () = tokio::time::sleep(pause.unwrap_or_default()), if pause.is_some() => {}
                () = tokio::task::yield_now(), if self.moves.has_work() => {}
                () = gathering.read_sockets(), if may_gather => self.store.end_gathering(),
                () = self.polling.keep_awake() => {}
            }
            self.settle();
            self.sort_if_ready().await;
            self.counters.turns.fetch_add(1, Ordering::Relaxed);
        };
        self.stop(stopped).await;
    }

    async fn stop(mut self, done: Option<oneshot::Sender<()>>) {
        self.send_uses();
        self.connections.close_all();
        self.links.stop();
        if let Err(poison) = self.store.close().await {
            tracing::error!(device = %self.own.device, error = %poison, "the device was not closed cleanly");
        }
        if let Some(done) = done {
            // The caller may have stopped waiting.
            let _ = done.send(());
        }
    }

    fn on_command(&mut self, command: Command) {
        match command {
            Command::Accepted(accepted) => self.on_accepted(accepted),
            Command::Map(map) => self.on_map(map),
            Command::Stamp { term, log_time, at } => self.log_time.observe(term, log_time, at),
            Command::Secrets(secrets) => {
                let newest = secrets.iter().map(|secret| secret.id().get()).max().unwrap_or(0);
                self.sessions.set_secrets(secrets);
                self.counters.newest_key.store(newest, Ordering::Release);
            }
            Command::Cut(order, leader) => self.on_cut_order(&order, leader),
            Command::FindData(query, leader) => self.on_data_query(query, &leader),
            Command::TreesInForce(reported) => self.merging.hear(reported),
            Command::Scrub(order) => self.on_scrub_order(order),
            Command::ProposalRejected { pg, expected_epoch } => {
                self.events.push_back((pg, Event::ProposalRejected { expected_epoch }));
            }
            Command::Reconfigured { proposed_in, config } => self.on_reconfigured(proposed_in, config),
            Command::Activated { pg, epoch } => self.events.push_back((pg, Event::Activated { epoch })),
            #[cfg(test)]
            Command::Hang { begun, until } => {
                let _ = begun.send(());
                let _ = until.recv();
            }
            Command::Stop(_) => unreachable!("the loop takes it"),
        }
    }

    fn on_incoming(&mut self, frames: &mut Vec<Incoming>) {
        for incoming in frames.drain(..) {
            match incoming {
                Incoming::Frame(id, frame) => self.on_frame(id, frame),
                Incoming::Closed(id, error) => {
                    if error.as_ref().is_none_or(deaths::closed_by_peer) {
                        self.suspect(id);
                    }
                    if let Some(error) = error {
                        tracing::debug!(
                            connection = id.0,
                            error = &error as &dyn std::error::Error,
                            "connection ended"
                        );
                    }
                    self.close(id);
                }
            }
            // Run the cores after each frame: a session opened by one frame admits the next.
            self.decide();
        }
    }

    fn on_frame(&mut self, id: ConnectionId, frame: Frame) {
        // Drop frames of a connection that was closed locally meanwhile, like those still in its socket.
        let Some(party) = self.connections.get(id).map(|connection| connection.party) else { return };
        // Leases are renewed on an idle device too, so they must not trigger busy polling.
        if !matches!(party, Party::Lease(_)) {
            self.polling.note_event();
        }
        match party {
            Party::Sdc { sdc, process } => self.on_client_frame(id, sdc, process, frame),
            Party::Replication(member) => self.on_peer_frame(id, member, &frame),
            Party::Lease(member) => self.on_lease_frame(id, member, &frame),
            Party::MoveSource => self.on_source_frame(id, &frame),
            Party::MoveTarget(_) => self.on_target_frame(&frame),
        }
    }

    pub(super) fn on_tick(&mut self) {
        let now = MonotonicTime::now();
        for pg in self.slots.keys() {
            self.events.push_back((*pg, Event::Tick { jitter: rand::random() }));
        }
        self.discard_expired();
        self.renewal.tick(now);
        if now.since(self.last_uses) >= USES_EVERY {
            self.last_uses = now;
            self.send_uses();
        }
        if now.since(self.last_sweep) >= SWEEP_EVERY {
            self.last_sweep = now;
            self.sweep(now);
        }
        if now.since(self.last_look) >= LOOK_EVERY {
            self.last_look = now;
            self.store.look_for_space();
            self.store.use_rest();
            self.look_for_departed(now);
            self.compact();
        }
        self.purge();
        self.merge();
        self.count_places();
        self.tick_moves();
        self.scrub_next();
        self.publish();
    }

    /// Cancels unordered writes whose token has expired (S20).
    fn discard_expired(&mut self) {
        let Some(log_time) = self.log_time.now(MonotonicTime::now()) else { return };
        let expired = |pending: &Pending| {
            pending.asks == Asks::Write && pending.authority.as_ref().is_some_and(|by| by.token().expires <= log_time)
        };
        let expired = self.pending.matching(expired);
        self.cancel(expired);
    }

    /// Runs the cores until no events are left, then flushes the sockets. Called after every event.
    pub(super) fn settle(&mut self) {
        self.decide();
        self.advance_cuts();
        self.advance_moves();
        self.fill_copies();
        if self.renewal.is_wanted() {
            self.ask_for_leases(MonotonicTime::now());
        }
        self.connections.flush();
        let confirmed = self.pending.confirmed();
        self.counters.confirmed.store(confirmed.0, Ordering::Release);
    }

    pub(super) fn decide(&mut self) {
        let mut effects: Vec<Effect<Payload>> = Vec::new();
        while let Some((pg, event)) = self.events.pop_front() {
            let now = self.time();
            let Some(slot) = self.slots.get_mut(&pg) else { continue };
            slot.core.handle(now, &self.leases, event, &mut effects);
            let demand = slot.core.demand();
            for effect in effects.drain(..) {
                self.carry_out(pg, effect);
            }
            self.resync.note(pg, demand);
        }
    }

    /// Returns how many units a client write must leave free.
    pub(super) fn kept_from_clients(&self, may_use_spare: bool) -> usize {
        if may_use_spare { self.spare_units() / 2 } else { self.spare_units() }
    }

    /// Returns how many of this device's units are withheld from clients.
    pub(super) fn spare_units(&self) -> usize {
        self.resync.spare_units(self.store.stats().units_total)
    }

    /// Grants resync permits to PGs as far as the rebuild policy allows.
    fn fill_copies(&mut self) {
        let now = self.time();
        while let Some(pg) = self.resync.grant(now) {
            self.events.push_back((pg, Event::SyncPermit));
            self.decide();
            // Waiting client requests take priority over the next chunk.
            if !self.lanes.incoming.clients.is_empty() {
                return;
            }
        }
    }

    pub(super) fn time(&self) -> Time {
        #[cfg(test)]
        if let Some(tap) = &self.tap {
            return tap.now;
        }
        Time(u64::try_from(MonotonicTime::now().since_boot().as_nanos()).unwrap_or(u64::MAX))
    }

    pub(super) fn surroundings(&self) -> Surroundings<'_> {
        Surroundings { map: &self.map, heard: Heard::of(&self.log_time, MonotonicTime::now()) }
    }

    pub(super) fn on_durable(&mut self, durable: Result<Vec<store::Durable>, store::Poison>) {
        match durable {
            Ok(durable) => {
                self.polling.note_event();
                for store::Durable { pg, through } in durable {
                    let Some(slot) = self.slots.get_mut(&pg) else { continue };
                    if let Some(through) = slot.durable(through) {
                        slot.journal.durable(through, self.own.device, pg);
                        self.events.push_back((pg, Event::Durable { through }));
                    }
                }
            }
            Err(poison) => {
                tracing::error!(device = %self.own.device, error = &poison as &dyn std::error::Error, "device out of service");
                for (pg, slot) in &mut self.slots {
                    slot.journal.fail(self.own.device, *pg);
                    self.events.push_back((*pg, Event::StoreFailed { ticket: slot.fail(), no_space: false }));
                }
            }
        }
    }

    pub(super) fn tell_all(&mut self, event: impl Fn() -> Event<Payload>) {
        let events = self.slots.keys().map(|pg| (*pg, event()));
        self.events.extend(events);
    }

    /// Returns a device's SDS and incarnation according to the map.
    pub(super) fn member_of(&self, device: DeviceId) -> Option<Member> {
        let info = self.map.devices.get(&device)?;
        Some(Member { device, sds: info.sds, incarnation: info.incarnation })
    }
}
