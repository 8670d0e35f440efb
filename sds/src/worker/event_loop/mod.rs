//! The event loop: each [`turn`] takes the inputs that are ready, applies them, and then [settles](settle).

mod background_scans;
pub(super) mod busy_poll;
mod effects;
mod erasure_steps;
mod group_commit;
mod handshake;
mod held_frames;
mod load_control;
mod settle;
mod steps;
pub(super) mod thread;
mod turn;

use std::{sync::Arc, time::Duration};

use pflex_common::{
    clock::{LogTimeFollower, MonotonicTime},
    frame_io::Frame,
};
use pflex_proto::{frame::FrameKind, ids::Member};
use tokio::sync::{mpsc, oneshot};

use self::{handshake::accept, thread::WorkerConfig};
use super::{
    context::{commands::Command, env::Env, handle::DeviceCounters},
    disk::{
        comparisons::DigestReads,
        reader::{ReadCompletion, ReadCompletions},
    },
    erasure::Erasure,
    gc::{
        deleted_volumes::{DeletedVolumeGc, GC_SCAN_INTERVAL},
        stale_replicas::{self, RowDeleted, StaleReplicaGc},
    },
    io::{
        admission::{ClientIo, DeferredOpen},
        heads::HeadLayers,
        requests::{RequestContext, Requests},
    },
    network::{
        connection_table::{Connections, RemoteEnd},
        remote_jobs::RemoteJobs,
        socket::Incoming,
    },
    pacing::{pacer::Pacer, resync_throttle::ResyncThrottle, scan_budget::ScanBudget},
    peers::{
        dead_peer_detection::{self, DeadPeerDetector},
        dialer::LinkUp,
        lease_renewal::LeaseRenewal,
        links::{LinkContext, Links},
        progress::ProgressReports,
        space_report::LinkReport,
    },
    pg::{split::PgSplit, table::PgTable, version_lister::VersionLister},
    recovery::{configs::PersistedConfigs, trees::PersistedTrees},
    scrub::{ScrubScheduler, damage_report::DamageReport},
    snapshot::{barrier::Barriers, merger::LayerMerger},
    stats::space_usage::UsageAccounting,
    volume_move::{VolumeMoves, target::on_source_frame},
};
use crate::{
    checksummed_payload::Payload,
    io_authorization::ConnectionId,
    replication::{Effect, Event, Time},
    store::{self, MetaError, Store},
};
use busy_poll::BusyPoll;
use held_frames::HeldFrames;
use settle::Dependency;

/// Interval between scans for stale replicas, and other housekeeping.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(1);
/// How often the usage of IO tokens is reported to the MDM.
const TOKEN_REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// The event loop of one device's data thread. It owns the components and lends each what it needs. The fields are
/// visible to tests; no component refers to this type.
pub(super) struct Worker {
    pub(super) env: Env,
    pub(super) store: Store,
    pub(super) pgs: PgTable,
    pub(super) read_completions: ReadCompletions,
    pub(super) connections: Connections,
    pub(super) clients: ClientIo,
    pub(super) requests: Requests,
    pub(super) links: Links,
    pub(super) renewal: LeaseRenewal,
    pub(super) dead_peers: DeadPeerDetector,
    pub(super) configs: PersistedConfigs,
    pub(super) heads: HeadLayers,
    digest_reads: DigestReads,
    pub(super) barriers: Barriers,
    pub(super) merger: LayerMerger,
    pub(super) usage: UsageAccounting,
    pub(super) moves: VolumeMoves,
    pub(super) lister: VersionLister,
    pub(super) resync: ResyncThrottle,
    pub(super) scrub: ScrubScheduler,
    pub(super) split: PgSplit,
    pub(super) deleted_volumes: DeletedVolumeGc,
    pub(super) stale_replicas: StaleReplicaGc,
    pub(super) erasure: Erasure,
    damage_report: DamageReport,
    purge_budget: ScanBudget,
    progress: ProgressReports,
    remote_jobs: RemoteJobs,
    receivers: Receivers,
    held: HeldByInbox,
    /// Empty between the runs of the cores; kept for its capacity.
    effects: Vec<Effect<Payload>>,
    busy_poll: BusyPoll,
    last_token_report: MonotonicTime,
    last_gc_scan: MonotonicTime,
    last_housekeeping: MonotonicTime,
}

/// The receiving ends of the event loop's channels.
struct Receivers {
    commands: mpsc::Receiver<Command>,
    read_completions: mpsc::UnboundedReceiver<ReadCompletion>,
    links: mpsc::Receiver<LinkUp>,
    refused: mpsc::Receiver<Member>,
    /// Results of persisting PG configurations. Unbounded, but has one message per cluster map with changes, and maps
    /// arrive one at a time.
    configs_persisted: mpsc::UnboundedReceiver<Result<(), MetaError>>,
    rows_deleted: mpsc::UnboundedReceiver<RowDeleted>,
}

/// The received frames that wait for chunk rows.
#[derive(Default)]
struct HeldByInbox {
    /// Stays empty, because a lease frame needs no row.
    leases: HeldFrames,
    peers: HeldFrames,
    clients: HeldFrames,
}

impl Worker {
    pub(super) fn new(config: WorkerConfig, counters: Arc<DeviceCounters>, commands: mpsc::Receiver<Command>) -> Self {
        let (fetched, fetched_receiver) = mpsc::unbounded_channel();
        let (dead_peers, refused) = DeadPeerDetector::new(config.tls.networks().clone());
        let (links, link_receiver) = Links::new(config.cluster, config.own, config.tls);
        let (configs, configs_persisted) =
            PersistedConfigs::new(config.opened.configs.clone(), PersistedTrees::new(config.opened.trees));
        let data = config.opened.pgs.iter().map(|report| report.pg);
        let partially_deleted =
            stale_replicas::partially_deleted_pgs(data, config.opened.configs.iter().map(|(pg, _)| *pg));
        let (stale_replicas, rows_deleted) = StaleReplicaGc::new(
            config.own.device,
            config.registered,
            config.stale_replica_grace,
            config.restore_grace,
            partially_deleted,
        );
        let opened_at = Time(u64::try_from(config.opened_at.since_boot().as_nanos()).unwrap_or(u64::MAX));
        Self {
            env: Env {
                cluster: config.cluster,
                own: config.own,
                map: Arc::default(),
                log_time: LogTimeFollower::default(),
                grace: Default::default(),
                pacer: Pacer::default(),
                counters,
                reports: config.reports,
                #[cfg(test)]
                simulated_time: None,
            },
            store: config.store,
            pgs: PgTable::new(config.own, opened_at, config.opened.pgs),
            read_completions: fetched,
            connections: Connections::default(),
            clients: ClientIo::new(config.cluster, config.own),
            requests: Requests::default(),
            links,
            renewal: LeaseRenewal::default(),
            dead_peers,
            configs,
            heads: HeadLayers::default(),
            digest_reads: DigestReads::default(),
            barriers: Barriers::default(),
            merger: LayerMerger::default(),
            usage: UsageAccounting::default(),
            moves: VolumeMoves::default(),
            lister: VersionLister::default(),
            resync: ResyncThrottle::default(),
            scrub: ScrubScheduler::default(),
            split: PgSplit::default(),
            deleted_volumes: DeletedVolumeGc::new(config.restore_grace),
            stale_replicas,
            erasure: Erasure::new(config.seal_age),
            damage_report: DamageReport::default(),
            purge_budget: ScanBudget::default(),
            progress: ProgressReports::default(),
            remote_jobs: RemoteJobs::default(),
            receivers: Receivers {
                commands,
                read_completions: fetched_receiver,
                links: link_receiver,
                refused,
                configs_persisted,
                rows_deleted,
            },
            held: HeldByInbox::default(),
            effects: Vec::new(),
            busy_poll: BusyPoll::new(config.busy_poll),
            last_token_report: MonotonicTime::now(),
            last_gc_scan: MonotonicTime::now(),
            last_housekeeping: MonotonicTime::now(),
        }
    }

    async fn stop(mut self, done: Option<oneshot::Sender<()>>) {
        self.requests.token_usage().report(&self.env);
        self.connections.close_all();
        self.links.stop();
        if let Err(poison) = self.store.close().await {
            tracing::error!(device = %self.env.own.device, error = %poison, "the device was not closed cleanly");
        }
        if let Some(done) = done {
            // The sender of the stop request may no longer be waiting for the confirmation.
            let _ = done.send(());
        }
    }

    fn on_command(&mut self, command: Command) {
        match command {
            Command::Accepted(accepted) => {
                let (links, mut cx) = self.link_io();
                accept(links, &mut cx, accepted);
            }
            Command::Map(map) => self.on_map(map),
            Command::LogTime { term, log_time, at } => self.env.log_time.observe(term, log_time, at),
            Command::Grace(permit) => self.env.grace = permit,
            Command::Secrets(secrets) => self.clients.set_secrets(&self.env, secrets),
            Command::Barrier(order, leader) => self.on_barrier_order(&order, leader),
            Command::FindData(query, leader) => self.barriers.add_query(&self.env, query, leader),
            Command::TreesInForce(reported) => self.merger.set_reported_revisions(reported),
            Command::Memory(budget) => self.store.set_memory_budget(budget),
            Command::Scrub(order) => self.scrub.set_order(order),
            Command::Compare(order) => self.scrub.comparisons.set_order(&self.env, *order),
            // Heartbeats report why a conversion cannot start.
            Command::Convert => drop(self.store.start_conversion()),
            Command::Grow { limit, done } => {
                drop(done.send(self.store.grow(limit).map(|()| self.store.stats().units_total)));
            }
            Command::ProposalRejected { pg, expected_epoch } => {
                self.pgs.push(pg, Event::ProposalRejected { expected_epoch });
            }
            Command::Reconfigured { proposed_in, config } => self.on_reconfigured(proposed_in, config),
            Command::Activated { pg, epoch } => self.pgs.push(pg, Event::Activated { epoch }),
            #[cfg(test)]
            Command::Hang { begun, until } => {
                let _ = begun.send(());
                let _ = until.recv();
            }
            Command::Stop(_) => unreachable!("the event loop handles `Stop`"),
        }
    }

    fn on_incoming(&mut self, incoming: Incoming) {
        let mut opened = None;
        match incoming {
            Incoming::Frame(id, frame) => opened = self.on_frame(id, frame),
            Incoming::Closed(id, error) => {
                if error.as_ref().is_none_or(dead_peer_detection::is_closed_by_peer) {
                    self.dead_peers.suspect(&self.env, &self.connections, id);
                }
                if let Some(error) = error {
                    tracing::debug!(
                        connection = id.0,
                        error = &error as &dyn std::error::Error,
                        "data-plane connection ended"
                    );
                }
                match self.connections.close(id) {
                    Some(RemoteEnd::Sdc { .. }) => self.clients.on_closed(id),
                    Some(remote) => self.links.on_closed(&self.env, &mut self.pgs, id, remote),
                    None => {}
                }
            }
        }
        self.run_cores_for(Dependency::NextInBatch);
        if let Some(reply) = opened {
            reply.send(&mut self.connections);
        }
    }

    /// Returns a reply that must wait until the cores have run.
    fn on_frame(&mut self, id: ConnectionId, frame: Frame) -> Option<DeferredOpen> {
        // Drop frames of a connection that was closed locally meanwhile, like those still in its socket.
        let remote = self.connections.get(id)?.remote;
        // An idle device gets these frames too, so they must not trigger busy polling.
        if !matches!(frame.header.kind, FrameKind::Lease | FrameKind::Progress) {
            self.busy_poll.note_event();
        }
        match remote {
            RemoteEnd::Sdc { sdc, process } => {
                let (clients, requests, mut cx) = self.client_io();
                return clients.on_frame(requests, &mut cx, id, (sdc, process), frame);
            }
            RemoteEnd::Replication(member)
                if frame.header.kind == FrameKind::Progress
                    && let Ok(LinkReport { progress, space }) = frame.message() =>
            {
                self.progress.on_report(&self.store, self.digest_reads.last(), id, progress);
                if let Some(space) = space {
                    self.erasure.space.on_report(member, space);
                }
            }
            RemoteEnd::Replication(member) => {
                self.links.on_frame(&self.env, &mut self.connections, &mut self.pgs, id, member, &frame)
            }
            RemoteEnd::Lease(member) => {
                if let Err(why) =
                    self.renewal.on_frame(&self.env, &mut self.connections, &mut self.pgs, id, member, &frame)
                {
                    self.links.drop_peer(&self.env, &mut self.connections, &mut self.pgs, id, member, &why);
                }
            }
            RemoteEnd::MoveSource => {
                let (_, requests, mut cx) = self.client_io();
                on_source_frame(requests, &mut cx, id, &frame);
            }
            RemoteEnd::MoveTarget(_) => self.moves.on_target_frame(&self.env, &frame),
        }
        None
    }

    pub(super) fn on_tick(&mut self) {
        let now = MonotonicTime::now();
        self.tick_load_control(now);
        self.pgs.broadcast(|| Event::Tick { jitter: rand::random() });
        let (_, requests, mut cx) = self.client_io();
        requests.cancel_expired(&mut cx);
        self.renewal.tick(now, self.connections.has_clients() || self.moves.is_source());
        if now.since(self.last_token_report) >= TOKEN_REPORT_INTERVAL {
            self.last_token_report = now;
            self.requests.token_usage().report(&self.env);
        }
        if now.since(self.last_gc_scan) >= GC_SCAN_INTERVAL {
            self.last_gc_scan = now;
            self.deleted_volumes.scan_store(&self.env, self.store.narrow(), &mut self.pgs, &mut self.clients, now);
        }
        if now.since(self.last_housekeeping) >= HOUSEKEEPING_INTERVAL {
            self.last_housekeeping = now;
            self.store.retry_preallocation();
            self.store.housekeeping();
            self.stale_replicas.scan(&self.env, self.store.narrow(), &self.pgs, &mut self.configs, &self.resync, now);
            self.merger.compact(self.store.narrow(), &self.resync, &self.split);
        }
        let seal = self.erasure.sealer.oldest_request(&self.env);
        self.merger.report_trees(&self.env, &self.heads, &mut self.requests, seal);
        self.merger.agree_on_trees(&self.env, &self.heads, &self.pgs);
        self.tick_scans();
        self.moves.tick(&self.env);
        self.damage_report.update(&self.env, &self.pgs, &mut self.scrub);
        self.scrub.tick(&self.env, self.store.narrow(), &mut self.pgs, &self.split);
        self.publish();
    }

    pub(super) fn on_durable(&mut self, durable: Result<Vec<store::Durable>, store::Poison>) {
        if let Ok(durable) = &durable {
            self.busy_poll.note_event();
            self.erasure.holder.on_durable(&mut self.pgs, durable);
        }
        self.moves.on_store_progress();
        self.pgs.on_durable(durable);
        self.disk_reader().finish_small_reads();
    }

    pub(super) fn publish(&mut self) {
        let HeldByInbox { peers, clients, .. } = &mut self.held;
        let now = MonotonicTime::now();
        let longest_wait = peers.longest_wait(&self.store, now).max(clients.longest_wait(&self.store, now));
        let longest_wait = longest_wait.max(self.store.longest_wait_for_row(now));
        self.env.counters.set_held_frames(peers.count() + clients.count(), longest_wait);
        super::stats::counters::publish(
            &self.env,
            &self.store,
            &self.pgs,
            &self.requests,
            &mut self.resync,
            &self.deleted_volumes,
            &self.erasure,
        );
    }

    /// Borrows the parts of the data thread that are needed to handle client requests.
    pub(super) fn client_io(&mut self) -> (&mut ClientIo, &mut Requests, RequestContext<'_>) {
        let Self { clients, requests, env, resync, store, pgs, connections, heads, moves, erasure, .. } = self;
        let space = &mut erasure.space;
        (
            clients,
            requests,
            RequestContext { env, resync, store: store.narrow(), pgs, connections, heads, moves, space },
        )
    }

    /// Borrows the components needed to register a new connection to a peer device.
    fn link_io(&mut self) -> (&mut Links, LinkContext<'_>) {
        let Self { links, env, connections, pgs, dead_peers, renewal, .. } = self;
        (links, LinkContext { env, connections, pgs, dead_peers, renewal })
    }
}
