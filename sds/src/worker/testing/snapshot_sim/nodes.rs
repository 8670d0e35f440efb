//! The simulator's workers and their disks.

use std::{
    collections::{HashMap, VecDeque},
    pin::pin,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::Bytes;
use futures::FutureExt as _;
use pflex_common::clock::MonotonicTime;
use pflex_proto::{
    ids::{ChunkId, DeviceId, LogTime, Member, Revision},
    layer_tree::View,
    pb::{CutOrder, CutStep},
    rebuild_policy::RebuildPolicy,
};
use rand::{Rng, RngExt};
use tokio::sync::mpsc;

use super::{
    Bug, CheckResult, Scenario, SentFrame, World,
    network::{Encoded, deliver_frame},
};
use crate::{
    device::MemoryDevice,
    io_authorization::ConnectionId,
    replication::Time,
    store::{BlockRange, ChunkFilter, Geometry, MemoryMeta, MetaError},
    worker::{
        RESTORE_GRACE, Report,
        disk::reader::ReadCompletion,
        event_loop::Worker,
        gc::stale_replicas::{RowDeleted, StaleReplicaGc},
        network::wire::LastTrees,
        pacing::resync_throttle::ResyncThrottle,
        recovery::{configs::PersistedConfigs, trees::PersistedTrees},
        testing,
    },
};

pub(super) const NODES: usize = 3;
/// This node keeps its stale replicas while there are faults, so that a resync may reuse them.
const KEEPS_STALE: usize = 1;

pub(super) struct Node {
    pub(super) worker: Worker,
    device: Arc<MemoryDevice>,
    meta: Arc<MemoryMeta>,
    /// IO stays in flight for a while, and completes in any order.
    has_slow_disk: bool,
    fetched: mpsc::UnboundedReceiver<ReadCompletion>,
    configs_persisted: mpsc::UnboundedReceiver<Result<(), MetaError>>,
    rows_deleted: mpsc::UnboundedReceiver<RowDeleted>,
    reports: mpsc::Receiver<Report>,
    /// The encoding's state on the link to each node.
    pub(super) trees: [LastTrees; NODES],
    /// In flight to this node. Replication messages arrive in order; leader orders and move frames in any order.
    pub(super) messages: VecDeque<Encoded>,
    pub(super) orders: Vec<CutOrder>,
    /// The MDM leader's orders reach this node no sooner than at this simulation step.
    pub(super) orders_from: u64,
    /// Volume move frames in flight to this node, each with its sender's index as the connection id.
    pub(super) frames: Vec<SentFrame>,
}

pub(super) struct Nodes {
    pub(super) all: Vec<Node>,
    /// The node that reaches no other node, no client and no MDM.
    pub(super) absent: Option<usize>,
    scenario: Scenario,
    now: Time,
}

impl Node {
    fn open(index: usize, (device, meta): (Arc<MemoryDevice>, Arc<MemoryMeta>), now: Time, scenario: Scenario) -> Self {
        let (mut config, reports) = testing::config_of(index as u8 + 1, device.clone(), &meta);
        // The first node reads rows as from the page cache; the others wait for them.
        meta.set_manual_reads(index > 0);
        config.opened_at = MonotonicTime::from_start(Duration::from_nanos(now.0));
        let (configs, configs_persisted) =
            PersistedConfigs::new(config.opened.configs.clone(), PersistedTrees::new(config.opened.trees.clone()));
        let (sender, fetched) = mpsc::unbounded_channel();
        let mut worker = Worker::new(config, Arc::default(), mpsc::channel(1).1);
        let rows_deleted = set_grace(&mut worker, if index == KEEPS_STALE { RESTORE_GRACE } else { Duration::ZERO });
        worker.configs = configs;
        worker.read_completions = sender;
        worker.env.simulated_time = Some(now);
        worker.requests.skips_recall = scenario.bug == Some(Bug::NoRecall);
        worker.connections.tap = Some(Vec::new());
        worker.links.simulate((0..NODES).map(|to| (DeviceId(to as u32 + 1), ConnectionId(to as u64))).collect());
        let has_slow_disk = scenario.has_absences;
        device.set_manual(has_slow_disk);
        meta.set_manual(has_slow_disk);
        let (trees, messages, orders, frames) = Default::default();
        Self {
            worker,
            device,
            meta,
            has_slow_disk,
            fetched,
            configs_persisted,
            rows_deleted,
            reports,
            trees,
            messages,
            orders,
            orders_from: 0,
            frames,
        }
    }

    /// Reads blocks from this node's store, without completing any other IO.
    pub(super) fn read(&mut self, view: &View, stack: ChunkId, range: BlockRange) -> Result<Bytes, String> {
        self.device.set_manual(false);
        let read =
            self.worker.store.read_through(view, stack, range).now_or_never().expect("a read waits for no write");
        self.device.set_manual(self.has_slow_disk);
        let device = self.worker.env.own.device;
        read.map(|read| read.data).map_err(|error| format!("device {device} cannot read its replica: {error}"))
    }

    pub(super) fn describe(&self) -> String {
        let Worker { env, store, pgs, stale_replicas, .. } = &self.worker;
        let roles: Vec<_> = pgs.iter().map(|(pg, replica)| (pg.index.0, replica.core.status())).collect();
        let stale: Vec<_> = stale_replicas.pgs().collect();
        let may_merge = |pg, stack| pgs.get(&pg).is_none_or(|replica| replica.core.may_merge(stack));
        let unmerged = store.summaries(.., ChunkFilter::All).filter(|it| {
            env.map.trees.get(&it.id.vtree).is_some_and(|tree| {
                store.stack(it.id).is_ok_and(|stack| stack.is_some_and(|stack| stack.is_unmerged(&tree.layers)))
            })
        });
        let unmerged: Vec<_> =
            unmerged.map(|it| (it.pg.index.0, store.chunk(it.id), may_merge(it.pg, it.id))).collect();
        let usage = env.counters.usage.borrow();
        format!("{}: {roles:?}, stale {stale:?}, unmerged {unmerged:?}, {:?}", env.own, *usage)
    }

    /// Does the work that the worker schedules by the real clock. Compacts as if the device were full.
    pub(super) fn keep_house(&mut self) {
        let Worker { env, store, pgs, configs, stale_replicas, resync, merger, split, .. } = &mut self.worker;
        store.housekeeping();
        stale_replicas.scan(env, store.narrow(), pgs, configs, resync, MonotonicTime::now());
        let mut full = ResyncThrottle::default();
        full.set_policy(RebuildPolicy { spare_percent: 100, ..RebuildPolicy::default() });
        merger.compact(store.narrow(), &full, split);
        store.set_spare_units(resync.device_spare_units(store));
    }

    fn take_completions(&mut self, random: &mut impl Rng) {
        while self.has_slow_disk && random.random_ratio(3, 4) && (self.device.step(random) | self.meta.step()) {}
        while self.meta.step_read() {}
        while let Ok(fetched) = self.fetched.try_recv() {
            self.worker.disk_reader().on_completion(fetched);
        }
        while let Ok(deleted) = self.rows_deleted.try_recv() {
            self.worker.stale_replicas.on_row_deleted(self.worker.store.narrow(), &mut self.worker.pgs, deleted);
        }
        if let Poll::Ready(durable) = self.worker.store.poll_durable(&mut Context::from_waker(Waker::noop())) {
            self.worker.on_durable(durable);
        }
    }

    /// A split waits for the disk.
    fn advance_split(&mut self, random: &mut impl Rng) {
        let mut split = pin!(tokio::task::unconstrained(self.worker.advance_split()));
        while split.as_mut().now_or_never().is_none() {
            while self.device.step(random) | self.meta.step() | self.meta.step_read() {}
        }
    }
}

impl Nodes {
    pub(super) fn new(scenario: Scenario) -> Self {
        let open = |index: usize| {
            let geometry = Geometry { units: 256, ..Geometry::for_size(1 << 30, 0).unwrap() };
            let self_contained = scenario.has_absences && index > 0;
            let geometry = if self_contained { geometry.with_metadata().unwrap() } else { geometry };
            Node::open(index, testing::format(index as u8 + 1, geometry, self_contained), Time(0), scenario)
        };
        let mut nodes = Self { all: (0..NODES).map(open).collect(), absent: None, scenario, now: Time(0) };
        (0..NODES).for_each(|node| nodes.set_link(node, (node + 1) % NODES, true));
        nodes.advance_time(Duration::from_secs(4));
        nodes
    }

    /// A stale replica may have a half-copied chunk, which nothing merges. Only its deletion frees that space.
    pub(super) fn end_grace(&mut self) {
        let node = &mut self.all[KEEPS_STALE];
        node.rows_deleted = set_grace(&mut node.worker, Duration::ZERO);
    }

    pub(super) fn is_present(&self, index: usize) -> bool {
        self.absent != Some(index)
    }

    pub(super) fn advance_time(&mut self, time: Duration) {
        self.now = self.now.plus(time);
        self.all.iter_mut().for_each(|node| node.worker.env.simulated_time = Some(self.now));
    }

    pub(super) fn member(&self, index: usize) -> Member {
        self.all[index].worker.env.own
    }

    /// Does a node's periodic work: lease renewal, updates from the MDM leader, and the worker's tick.
    fn tick(&mut self, index: usize) {
        let revision =
            |node: &Node| (node.worker.env.own.device.0, node.worker.env.counters.layers.borrow().trees_revision);
        let reported: HashMap<u32, u64> = self.all.iter().map(revision).collect();
        let absent = self.absent;
        let is_present = self.is_present(index);
        for other in (0..NODES).filter(|other| is_present && *other != index && Some(*other) != absent) {
            let [here, there] = self.all.get_disjoint_mut([index, other]).unwrap().map(|node| &mut node.worker);
            let request = here.pgs.leases_mut().request(self.now, there.env.own);
            let epochs = there.pgs.iter().filter_map(|(pg, replica)| Some((*pg, replica.core.epoch()?)));
            let epochs = epochs.collect();
            if let Some(grant) = there.pgs.leases_mut().grant(self.now, &request, epochs) {
                here.pgs.leases_mut().on_grant(self.now, grant);
            }
        }
        let worker = &mut self.all[index].worker;
        worker.env.log_time.observe(1, LogTime(1), MonotonicTime::now());
        if is_present {
            worker.merger.set_reported_revisions(Arc::new(reported));
        }
        for tree in worker.store.vtrees().into_iter().filter(|tree| worker.env.map.is_tree_deleted(*tree)) {
            worker.deleted_volumes.schedule_purge(tree);
        }
        worker.on_tick();
    }
}

impl World {
    /// Delivers a random subset of the events that are waiting for a node.
    pub(super) async fn run_node(&mut self, index: usize) -> CheckResult {
        if self.random.random_ratio(1, 8) {
            self.nodes.tick(index);
        }
        let is_present = self.nodes.is_present(index);
        let node = &mut self.nodes.all[index];
        let random = &mut self.random;
        node.worker.settle();
        if is_present && node.worker.env.map.revision < self.leader.map.revision && random.random_ratio(1, 3) {
            node.worker.on_map(Arc::clone(&self.leader.map));
            node.worker.settle();
        }
        while random.random()
            && let Ok(persisted) = node.configs_persisted.try_recv()
        {
            node.worker.on_configs_persisted(persisted);
        }
        for order in node
            .orders
            .extract_if(.., |_| is_present && self.step >= node.orders_from && random.random())
            .collect::<Vec<_>>()
        {
            node.worker.on_barrier_order(&order, self.leader.inbox.0.clone());
            if self.bug == Some(Bug::NoGate) {
                let open = CutOrder { step: CutStep::Open.into(), ..order.clone() };
                node.worker.on_barrier_order(&open, self.leader.inbox.0.clone());
            }
            node.orders.extend(Some(order).filter(|_| random.random_ratio(1, 4)));
        }
        for frame in node.frames.extract_if(.., |_| is_present && random.random()).collect::<Vec<_>>() {
            deliver_frame(&mut node.worker, &frame, self.bug);
            node.frames.extend(Some(frame).filter(|_| random.random_ratio(1, 4)));
        }
        // The links between replicas stall from time to time, while the MDM leader's stay up.
        let stalls = self.has_faults && (self.step / 60) % 9 == index as u64;
        while !stalls && self.random.random_ratio(9, 10) && self.deliver_message(index) {}
        let node = &mut self.nodes.all[index];
        while self.random.random_ratio(2, 3) {
            node.take_completions(&mut self.random);
        }
        node.worker.settle();
        node.advance_split(&mut self.random);
        tokio::task::yield_now().await;
        while let Ok(report) = self.nodes.all[index].reports.try_recv() {
            if let Report::Propose { proposal, .. } = report {
                self.on_proposal(&proposal)?;
            }
        }
        Ok(())
    }

    /// Cuts a node's power and restarts it from what its disk retained.
    pub(super) fn cut_power(&mut self, index: usize) {
        self.nodes.set_links(index, false);
        let mut old = self.nodes.all.remove(index);
        let batches = self.random.random_range(0..=old.meta.queued());
        let disk = (old.device.crash(&mut self.random), old.meta.crash(batches));
        let mut new = Node::open(index, disk, self.nodes.now, self.nodes.scenario);
        // Skip the previous incarnation's request ids, so that late replies match no request.
        let last = old.worker.requests.next_id();
        while new.worker.requests.next_id() < last {}
        self.nodes.all.insert(index, new);
        self.nodes.set_links(index, true);
        self.after_disconnect(index);
        self.demote(index, !self.leader.writeback);
    }

    /// Lets a node's leases expire, and the clients resend the requests that it had.
    pub(super) fn after_disconnect(&mut self, index: usize) {
        self.nodes.advance_time(Duration::from_secs(6));
        self.clients.connection_lost(index);
        self.extents.connection_lost(index);
    }
}

/// Sets how long a worker keeps stale replicas. Returns the receiver that its event loop would poll.
fn set_grace(worker: &mut Worker, grace: Duration) -> mpsc::UnboundedReceiver<RowDeleted> {
    let stale = worker.stale_replicas.pgs();
    let partially_deleted = stale.filter(|pg| worker.stale_replicas.is_partially_deleted(*pg)).collect();
    let (stale_replicas, rows_deleted) =
        StaleReplicaGc::new(worker.env.own.device, Revision(1), grace, RESTORE_GRACE, partially_deleted);
    worker.stale_replicas = stale_replicas;
    rows_deleted
}
