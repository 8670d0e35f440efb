//! A coded pool of real data threads and stores, without their event loops, sockets and clocks. The MDM is a model
//! that accepts every proposal, and one client checks what it reads.

mod bad_sectors;
mod client;
mod cluster_map;
mod damage_sweep;
mod lost_blocks;
mod lost_writes;
mod small_pages;
mod space;
mod stalls;
mod tests;
mod unverified;

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use pflex_common::clock::MonotonicTime;
use pflex_proto::{
    ids::{LogTime, Member},
    pb::ComparisonOrder,
};
use rand::SeedableRng as _;
use rand_chacha::ChaCha8Rng;
use tokio::sync::mpsc;

use self::{client::Client, cluster_map::Mdm};
use super::{CLUSTER, config_for};
use crate::{
    device::MemoryDevice,
    replication::{Event, Time, limits::TICK},
    store::{Geometry, MemoryBudget, MemoryMeta, MetaError, OpenError, Store, StoreConfig, testing::PAGING},
    worker::{
        Report,
        disk::reader::ReadCompletion,
        event_loop::Worker,
        network::wire,
        recovery::{configs::PersistedConfigs, trees::PersistedTrees},
    },
};

/// Five minutes of simulated time.
const MAX_TICKS: u32 = 6_000;

type Disk = (Arc<MemoryDevice>, Arc<MemoryMeta>);

struct Node {
    worker: Worker,
    completions: mpsc::UnboundedReceiver<ReadCompletion>,
    configs_persisted: mpsc::UnboundedReceiver<Result<(), MetaError>>,
    reports: mpsc::Receiver<Report>,
}

/// Devices are numbered from 1.
struct Pool {
    disks: BTreeMap<u32, Disk>,
    running: BTreeMap<u32, Node>,
    mdm: Mdm,
    client: Client,
    seal_age: Duration,
    now: Time,
    ticks: u64,
}

fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, test);
}

fn format(n: u32, units: u32, self_contained: bool) -> Disk {
    let geometry = Geometry { units, ..Geometry::for_size(1 << 30, 16 << 20).unwrap() };
    // The metadata's minimum size would take too large a share of these small devices.
    let geometry =
        if self_contained { Geometry { units: units - 1, ..geometry.with_metadata().unwrap() } } else { geometry };
    super::format(n as u8, geometry, self_contained)
}

impl Pool {
    /// Starts a device of each size in `units`. `lists` has the holders of each PG.
    async fn new(scheme: &str, units: &[u32], lists: &[&[u32]], seal_age: Duration) -> Self {
        let disks = (1..).zip(units).map(|(n, units)| (n, format(n, *units, true))).collect();
        Self::on_disks(scheme, disks, lists, seal_age).await
    }

    async fn on_disks(scheme: &str, disks: BTreeMap<u32, Disk>, lists: &[&[u32]], seal_age: Duration) -> Self {
        Self::with_mdm(Mdm::new(scheme.parse().unwrap()), disks, lists, seal_age).await
    }

    async fn with_mdm(mdm: Mdm, disks: BTreeMap<u32, Disk>, lists: &[&[u32]], seal_age: Duration) -> Self {
        let client = Client::default();
        let mut pool = Self { disks, running: BTreeMap::new(), mdm, client, seal_age, now: Time(0), ticks: 0 };
        pool.disks.clone().into_keys().for_each(|n| pool.start(n));
        pool.mdm.place(lists);
        let serving = |pool: &Self| match pool.mdm.is_coded {
            true => pool.reports().len(),
            false => pool.workers().flat_map(|it| it.pgs.iter()).filter(|(_, it)| it.core.is_serving()).count(),
        };
        pool.until("the PGs serve", |pool| serving(pool) == lists.len()).await;
        pool
    }

    fn start(&mut self, n: u32) {
        self.start_with(n, super::store_config(n)).unwrap();
    }

    fn start_with(&mut self, n: u32, config: StoreConfig) -> Result<(), OpenError> {
        let (device, meta) = self.disks[&n].clone();
        let (mut config, reports) = config_for(n as u8, Store::open(device, meta, config)?);
        config.opened_at = MonotonicTime::from_start(self.now.since(Time(0)));
        config.seal_age = self.seal_age;
        let (configs, configs_persisted) =
            PersistedConfigs::new(config.opened.configs.clone(), PersistedTrees::new(config.opened.trees.clone()));
        let (sender, completions) = mpsc::unbounded_channel();
        let mut worker = Worker::new(config, Arc::default(), mpsc::channel(1).1);
        worker.configs = configs;
        worker.read_completions = sender;
        worker.env.simulated_time = Some(self.now);
        worker.connections.tap = Some(Vec::new());
        worker.scrub.comparisons.set_order(&worker.env, ComparisonOrder { all_settled: true, ..Default::default() });
        worker.links.simulate(HashMap::new());
        for Node { worker: other, .. } in self.running.values_mut() {
            other.links.simulate_link(&mut other.pgs, worker.env.own, true);
            worker.links.simulate_link(&mut worker.pgs, other.env.own, true);
        }
        self.mdm.capacities.insert(n, u64::from(worker.store.stats().units_total) << 20);
        self.mdm.register(worker.env.own);
        self.running.insert(n, Node { worker, completions, configs_persisted, reports });
        Ok(())
    }

    fn cut_power(&mut self, n: u32) {
        let (device, meta) = &self.disks[&n];
        self.disks.insert(n, (device.crash(&mut ChaCha8Rng::seed_from_u64(n.into())), meta.crash(0)));
        let member = self.running.remove(&n).unwrap().worker.env.own;
        for Node { worker, .. } in self.running.values_mut() {
            worker.links.simulate_link(&mut worker.pgs, member, false);
        }
        self.mdm.mark_down(n);
    }

    fn worker(&mut self, n: u32) -> &mut Worker {
        &mut self.running.get_mut(&n).unwrap().worker
    }

    fn workers(&self) -> impl Iterator<Item = &Worker> {
        self.running.values().map(|node| &node.worker)
    }

    async fn until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) {
        for _ in 0..MAX_TICKS {
            self.tick().await;
            if is_done(self) {
                return;
            }
        }
        panic!("not reached: {what}; {:?}; {:?}", self.reports(), self.mdm.pgs);
    }

    async fn checkpoint(&mut self) {
        for budget in [MemoryBudget { unsaved_bytes: 0, ..PAGING }, PAGING] {
            for _ in 0..10 {
                self.running.values_mut().for_each(|node| node.worker.store.set_memory_budget(budget));
                self.tick().await;
            }
        }
    }

    async fn tick(&mut self) {
        self.now = self.now.plus(TICK);
        self.ticks += 1;
        let revision = |it: &Worker| (it.env.own.device.0, it.env.counters.layers.borrow().trees_revision);
        let reported = Arc::new(self.workers().map(revision).collect::<HashMap<_, _>>());
        let members: Vec<Member> = self.workers().map(|worker| worker.env.own).collect();
        for member in &members {
            let now = self.now;
            let n = member.device.0;
            for other in members.iter().filter(|other| *other != member) {
                let request = self.worker(n).pgs.leases_mut().request(now, *other);
                let there = &mut self.worker(other.device.0).pgs;
                let epochs = there.iter().filter_map(|(pg, replica)| Some((*pg, replica.core.epoch()?))).collect();
                if let Some(grant) = there.leases_mut().grant(now, &request, epochs) {
                    self.worker(n).pgs.leases_mut().on_grant(now, grant);
                }
            }
            let is_second = self.ticks.is_multiple_of(20);
            let worker = self.worker(n);
            worker.env.simulated_time = Some(now);
            worker.env.log_time.observe(1, LogTime(1 + now.0 / 1_000_000), MonotonicTime::now());
            worker.merger.set_reported_revisions(Arc::clone(&reported));
            if is_second {
                worker.store.housekeeping();
                worker.merger.compact(worker.store.narrow(), &worker.resync, &worker.split);
            }
            let reports = worker.tick_erasure();
            worker.on_tick();
            for (to, report) in reports {
                self.running.entry(to.0).and_modify(|node| node.worker.erasure.space.on_report(*member, report));
            }
        }
        self.exchange().await;
    }

    /// Delivers maps, completions and messages until nothing more happens without a tick.
    async fn exchange(&mut self) {
        let mut quiet_rounds = 0;
        while quiet_rounds < 3 {
            quiet_rounds += 1;
            let map = self.mdm.map();
            let mut messages = Vec::new();
            for Node { worker, completions, configs_persisted, reports } in self.running.values_mut() {
                if worker.env.map.revision < map.revision {
                    worker.on_map(Arc::clone(&map));
                }
                while let Ok(persisted) = configs_persisted.try_recv() {
                    worker.on_configs_persisted(persisted);
                }
                while let Ok(completion) = completions.try_recv() {
                    worker.disk_reader().on_completion(completion);
                    quiet_rounds = 0;
                }
                if let Poll::Ready(durable) = worker.store.poll_durable(&mut Context::from_waker(Waker::noop())) {
                    worker.on_durable(Ok(durable.unwrap()));
                    quiet_rounds = 0;
                }
                worker.settle();
                worker.advance_split().await;
                messages.append(worker.links.tap.as_mut().unwrap());
                while let Ok(report) = reports.try_recv() {
                    if let Report::Propose { proposal, .. } = report {
                        self.mdm.accept(&proposal);
                    }
                }
            }
            for message in messages {
                let to = self.running.get_mut(&message.to.device.0).map(|node| &mut node.worker);
                let Some(to) = to.filter(|to| to.env.own == message.to) else { continue };
                let mut body = Vec::new();
                let payload = wire::encode(&message, &mut wire::LastTrees::default(), &mut body);
                let mut message = wire::decode(&body, payload, &mut wire::LastTrees::default()).unwrap();
                assert!(wire::verify_data(&mut message, to.env.checksum_kind()));
                to.pgs.get_or_create(to.links.connected(), message.pg);
                to.pgs.push(message.pg, Event::Message(message));
                to.run_cores();
                quiet_rounds = 0;
            }
            if self.mdm.is_compressed() {
                // The only blocking thread has then finished all compression.
                tokio::task::spawn_blocking(|| ()).await.unwrap();
            }
            tokio::task::yield_now().await;
        }
    }
}
