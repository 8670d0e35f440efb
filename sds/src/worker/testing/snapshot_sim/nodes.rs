//! The simulator's workers and the network between them.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use pflex_common::clock::MonotonicTime;
use pflex_proto::{
    codec::Wire as _,
    data::CopyRequest,
    frame::FrameKind,
    ids::{DeviceId, LogTime, Member},
    pb::{CutOrder, CutStep},
};
use rand::RngExt;
use tokio::sync::mpsc;

use super::{Bug, CheckResult, SentFrame, World, clients::CLIENT};
use crate::{
    checksummed_payload::Payload,
    device::MemoryDevice,
    io_authorization::ConnectionId,
    replication::{Event, Message, RequestId, Time},
    store::{MemoryMeta, MetaError},
    worker::{
        Report,
        disk::reader::ReadCompletion,
        event_loop::Worker,
        recovery::{configs::PersistedConfigs, trees::PersistedTrees},
        testing,
        volume_move::target::on_copy,
    },
};

pub(super) const NODES: usize = 3;

pub(super) struct Node {
    pub(super) worker: Worker,
    device: Arc<MemoryDevice>,
    meta: Arc<MemoryMeta>,
    fetched: mpsc::UnboundedReceiver<ReadCompletion>,
    configs_persisted: mpsc::UnboundedReceiver<Result<(), MetaError>>,
    reports: mpsc::Receiver<Report>,
    /// In flight to this node. Replication messages arrive in order; leader orders and move frames in any order.
    messages: VecDeque<Message<Payload>>,
    pub(super) orders: Vec<CutOrder>,
    /// The MDM leader's orders reach this node no sooner than at this simulation step.
    pub(super) orders_from: u64,
    /// Volume move frames in flight to this node, each with its sender's index as the connection id.
    frames: Vec<SentFrame>,
}

pub(super) struct Nodes {
    pub(super) all: Vec<Node>,
    now: Time,
}

impl Node {
    fn open(index: usize, (device, meta): (Arc<MemoryDevice>, Arc<MemoryMeta>), now: Time, bug: Option<Bug>) -> Self {
        let (mut config, reports) = testing::config_of(index as u8 + 1, device.clone(), &meta);
        // The first node reads rows as from the page cache; the others wait for them.
        meta.set_manual_reads(index > 0);
        config.opened_at = MonotonicTime::from_start(Duration::from_nanos(now.0));
        let (configs, configs_persisted) =
            PersistedConfigs::new(config.opened.configs.clone(), PersistedTrees::new(config.opened.trees.clone()));
        let (sender, fetched) = mpsc::unbounded_channel();
        let mut worker = Worker::new(config, Arc::default(), mpsc::channel(1).1);
        (worker.configs, worker.read_completions) = (configs, sender);
        worker.env.simulated_time = Some(now);
        worker.requests.skips_recall = bug == Some(Bug::NoRecall);
        worker.connections.tap = Some(Vec::new());
        worker.links.simulate((0..NODES).map(|to| (DeviceId(to as u32 + 1), ConnectionId(to as u64))).collect());
        let (messages, orders, frames) = Default::default();
        Self { worker, device, meta, fetched, configs_persisted, reports, messages, orders, orders_from: 0, frames }
    }

    fn take_completions(&mut self) {
        while self.meta.step_read() {}
        while let Ok(fetched) = self.fetched.try_recv() {
            self.worker.disk_reader().on_completion(fetched);
        }
        if let Poll::Ready(durable) = self.worker.store.poll_durable(&mut Context::from_waker(Waker::noop())) {
            self.worker.on_durable(durable);
        }
    }
}

impl Nodes {
    pub(super) fn new(bug: Option<Bug>) -> Self {
        let open = |index| Node::open(index, testing::disk_with(index as u8 + 1, 128), Time(0), bug);
        let mut nodes = Self { all: (0..NODES).map(open).collect(), now: Time(0) };
        nodes.advance_time(Duration::from_secs(4));
        nodes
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
        for other in (0..NODES).filter(|other| *other != index) {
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
        worker.merger.set_reported_revisions(Arc::new(reported));
        for tree in worker.store.vtrees().into_iter().filter(|tree| worker.env.map.is_tree_deleted(*tree)) {
            worker.deleted_volumes.schedule_purge(tree);
        }
        worker.on_tick();
    }
}

impl World {
    /// Delivers a random subset of the events that are waiting for a node.
    pub(super) async fn run_node(&mut self, index: usize) {
        if self.random.random_ratio(1, 8) {
            self.nodes.tick(index);
        }
        let peers: Vec<Member> =
            (0..NODES).filter(|other| *other != index).map(|other| self.nodes.member(other)).collect();
        let (node, random) = (&mut self.nodes.all[index], &mut self.random);
        let lacks_pgs = node.worker.pgs.ids().len() < self.leader.pgs.len();
        let pg_ids = lacks_pgs.then(|| self.leader.map.pgs.keys()).into_iter().flatten();
        for pg in pg_ids.filter(|pg| !node.worker.pgs.contains(pg)).collect::<Vec<_>>() {
            node.worker.pgs.get_or_create(node.worker.links.connected(), *pg);
            node.worker.pgs.extend(peers.iter().map(|peer| (*pg, Event::PeerConnected(*peer))));
        }
        node.worker.settle();
        if node.worker.env.map.revision < self.leader.map.revision && random.random_ratio(1, 3) {
            node.worker.on_map(Arc::clone(&self.leader.map));
            node.worker.settle();
        }
        while random.random()
            && let Ok(persisted) = node.configs_persisted.try_recv()
        {
            node.worker.on_configs_persisted(persisted);
        }
        for order in
            node.orders.extract_if(.., |_| self.step >= node.orders_from && random.random()).collect::<Vec<_>>()
        {
            node.worker.on_barrier_order(&order, self.leader.inbox.0.clone());
            if self.bug == Some(Bug::NoGate) {
                let open = CutOrder { step: CutStep::Open.into(), ..order.clone() };
                node.worker.on_barrier_order(&open, self.leader.inbox.0.clone());
            }
            node.orders.extend(Some(order).filter(|_| random.random_ratio(1, 4)));
        }
        for frame in node.frames.extract_if(.., |_| random.random()).collect::<Vec<_>>() {
            deliver(&mut node.worker, &frame, self.bug);
            node.frames.extend(Some(frame).filter(|_| random.random_ratio(1, 4)));
        }
        // The links between replicas stall from time to time, while the MDM leader's stay up.
        let stalls = self.step < super::STEPS && (self.step / 60) % 9 == index as u64;
        while !stalls
            && random.random_ratio(9, 10)
            && let Some(message) = node.messages.pop_front()
        {
            node.worker.pgs.push(message.pg, Event::Message(message));
            node.worker.run_cores();
        }
        while random.random_ratio(2, 3) {
            node.take_completions();
        }
        node.worker.settle();
        node.worker.advance_split().await;
        tokio::task::yield_now().await;
        // In this model, any configuration proposal by a primary makes the other replica primary.
        while let Ok(report) = self.nodes.all[index].reports.try_recv() {
            let Report::Propose { proposal, .. } = report else { continue };
            if self.leader.map.pgs[&proposal.pg].epoch == proposal.expected_epoch {
                self.move_primary(proposal.pg.index.0 as usize);
            }
        }
    }

    /// Routes the workers' outgoing messages. Clients receive their replies at once.
    pub(super) fn route_frames(&mut self) -> CheckResult {
        for from in 0..NODES {
            let worker = &mut self.nodes.all[from].worker;
            let messages = std::mem::take(worker.links.tap.as_mut().unwrap());
            let frames = std::mem::take(worker.connections.tap.as_mut().unwrap());
            for message in messages {
                if let Some(to) = self.nodes.all.iter_mut().find(|node| node.worker.env.own == message.to) {
                    to.messages.push_back(message);
                }
            }
            for frame in frames {
                if frame.connection == CLIENT {
                    self.on_reply(&frame)?;
                } else {
                    let to = &mut self.nodes.all[frame.connection.0 as usize];
                    to.frames.push(SentFrame { connection: ConnectionId(from as u64), ..frame });
                }
            }
        }
        Ok(())
    }

    /// Cuts a random node's power and restarts it from what its disk retained.
    pub(super) fn cut_power(&mut self) {
        let index = self.random.random_range(0..NODES);
        let mut old = self.nodes.all.remove(index);
        let disk = (old.device.crash(&mut self.random), old.meta.crash(0));
        let mut new = Node::open(index, disk, self.nodes.now, self.bug);
        // Skip the previous incarnation's request ids, so that late replies match no request.
        let last = old.worker.requests.next_id();
        while new.worker.requests.next_id() < last {}
        for other in &mut self.nodes.all {
            other.messages.retain(|message| message.from != old.worker.env.own);
            other.worker.pgs.broadcast(|| Event::PeerDisconnected(old.worker.env.own));
            other.worker.pgs.broadcast(|| Event::PeerConnected(new.worker.env.own));
            other.worker.run_cores();
        }
        self.nodes.all.insert(index, new);
        self.nodes.advance_time(Duration::from_secs(6));
        self.clients.connection_lost(index);
        self.after_restart(index);
    }
}

/// Delivers a frame of a move of a volume between pools to a simulated node.
fn deliver(worker: &mut Worker, frame: &SentFrame, bug: Option<Bug>) {
    if frame.kind == FrameKind::Copy {
        let mut copy = CopyRequest::from_bytes(&frame.body).unwrap();
        copy.executed = copy.executed.filter(|_| bug != Some(Bug::OperationsNotMoved));
        let (_, requests, mut cx) = worker.client_io();
        on_copy(requests, &mut cx, frame.connection, frame.request_id, &copy, &frame.payload);
    } else {
        let outcome = if frame.kind == FrameKind::WriteReply { Ok(()) } else { Err("refused".to_owned()) };
        worker.moves.on_copied(&worker.env, RequestId(frame.request_id), outcome);
    }
    worker.run_cores();
}
