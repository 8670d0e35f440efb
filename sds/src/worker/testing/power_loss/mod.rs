//! Crash tests of two replicas with the real store, journal, metadata, replication core and wire format. Both lose
//! power at any IO boundary of either disk, and unsynced data survives arbitrarily. After the restart one becomes
//! primary, and the test checks that every acknowledged write is present, each chunk reflects a prefix of its writes
//! (invariant I2), and the replicas are equal, operation ids included (I4). In a writeback pool acknowledged writes may
//! be lost, unless a FLUSH or FUA covered them (S14).
//!
//! In a third scenario the volume has snapshots and clones ([`snapshot_reference_model`]), and each replica merges
//! layers at random times.
//!
//! Only sockets, the event loop and time are missing; `replication::testing::sim` covers those, with a model of the
//! store. `PFLEX_SEED` runs one seed. The checks are shown to fail on lying disks and on a write that is altered in
//! transit.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use crate::{
    checksummed_payload::Payload,
    device::{DurabilityBug, MemoryDevice, SECTORS},
    replication::{
        Body, ClientFlush, ClientKey, ClientWrite, CoreConfig, Effect, Event, Extent, Head, Message, Outcome,
        PgRejection, Proposal, ProposalReason, RequestId, Time, WriteKind,
    },
    store::{BlockRange, MemoryBudget, MemoryMeta, OperationSnapshot},
    worker::{
        context::commands::Report, disk::reader::ReadCompletion, event_loop::Worker,
        gc::stale_replicas::StaleReplicaGc, network::wire, testing,
    },
};
use pflex_proto::{
    ids::{
        ChunkId, ChunkIndex, Epoch, LayerId, Member, OperationId, PgId, PgIndex, PoolId, Revision, SdcId, VolatilityId,
        VolumeId, VtreeId,
    },
    sizes_and_chunk_to_pg::{BLOCK_SIZE, BLOCKS_PER_CHUNK},
};
use pflex_testing::tagged;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use replica_fixture::TestReplica;
use snapshot_reference_model::{Layers, Volumes};
use tokio::sync::mpsc;

mod replica_fixture;
mod scenarios;
mod snapshot_reference_model;

const CHUNKS: u64 = 6;
const CLIENT: ClientKey = ClientKey { sdc: SdcId(3), volume: VolumeId(4) };
/// Number of simulated power losses per run.
const POWER_LOSSES: usize = 80;

/// A fault injected on purpose, which the power loss test's checks must detect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum InjectedFault {
    /// Injected fault: the second replica's disk falsely reports data as durable.
    Lie(DurabilityBug),
    /// Injected fault: one write reaches the second replica with altered bytes.
    Altered,
    /// Injected fault: the application treats a writeback acknowledgement as durable, without a FLUSH.
    NoFlush,
}

/// The pool mode and workload of one run of the power loss test.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Scenario {
    Sync,
    Writeback,
    /// The power loss test takes snapshots and clones, in a `sync` pool.
    Layers,
}

fn chunk(index: u64) -> ChunkId {
    ChunkId { vtree: VtreeId(9), index: ChunkIndex(index), ..ChunkId::default() }
}

/// Returns the PG of a chunk. There are two PGs, and each replica starts as primary of one.
fn pg(index: u64) -> PgId {
    PgId { pool: PoolId(1), index: PgIndex((index % 2) as u32) }
}

/// A write of the power loss test, which fills its blocks with one identifying tag; tag 0 is zeros.
struct Write {
    request: RequestId,
    layer: LayerId,
    blocks: BlockRange,
    tag: u32,
    fua: bool,
    ordered: bool,
    answered: bool,
    /// The write must survive a power loss.
    must_survive: bool,
}

/// The two replicas of the power loss test, the links between them, and the history of writes.
struct Pair {
    random: ChaCha8Rng,
    replicas: [TestReplica; 2],
    /// Messages in flight to each replica. They are lost only when power fails.
    wires: [VecDeque<Message<Payload>>; 2],
    trees: [wire::LastTrees; 2],
    now: Time,
    epoch: Epoch,
    /// Which of the test's two replicas starts as primary of the first PG.
    first: usize,
    /// PGs whose primary handed its role to the other replica, because that one has more writes (safety rule S26).
    handed_over: [bool; 2],
    operation: u64,
    history: BTreeMap<ChunkId, Vec<Write>>,
    writeback: bool,
    /// FLUSHes in flight, with the writes that they cover.
    flushes: BTreeMap<RequestId, Vec<RequestId>>,
    fault: Option<InjectedFault>,
    /// The volume with its snapshots and clones; only in the `Layers` scenario.
    volumes: Option<Volumes>,
    merged: u64,
}

impl Pair {
    fn new(seed: u64, kind: Scenario) -> Self {
        let replicas = [1, 2].map(|n| {
            let (device, meta) = testing::aged_disk(n);
            TestReplica::open(n, device, meta)
        });
        let history = (0..CHUNKS).map(|index| (chunk(index), Vec::new())).collect();
        let random = ChaCha8Rng::seed_from_u64(seed);
        let volumes = (kind == Scenario::Layers).then(Volumes::new);
        let writeback = kind == Scenario::Writeback;
        Self {
            writeback,
            volumes,
            ..Self::from_parts(random, replicas, Epoch(pflex_proto::near_wrap::SLOW_COUNTER), 0, 0, history)
        }
    }

    fn from_parts(
        random: ChaCha8Rng,
        replicas: [TestReplica; 2],
        epoch: Epoch,
        first: usize,
        operation: u64,
        history: BTreeMap<ChunkId, Vec<Write>>,
    ) -> Self {
        // Long after any lease of an earlier incarnation has expired.
        let now = Time(replicas[0].worker.env.time().0 + u64::try_from(Duration::from_secs(60).as_nanos()).unwrap());
        let (wires, trees, flushes) = Default::default();
        let handed_over = [false; 2];
        Self {
            random,
            replicas,
            wires,
            trees,
            now,
            epoch,
            first,
            handed_over,
            operation,
            history,
            writeback: false,
            flushes,
            fault: None,
            volumes: None,
            merged: 0,
        }
    }

    fn primary(&self, pg_id: PgId) -> usize {
        let index = pg_id.index.get() as usize;
        (self.first + index + usize::from(self.handed_over[index])) % 2
    }

    /// Returns the id that tells clients of lost unflushed writes. It changes with each epoch, as both replicas
    /// restart.
    fn volatility(&self) -> VolatilityId {
        VolatilityId(self.epoch.0)
    }

    /// Delivers the current epoch's PG configuration to both replicas of the test.
    fn configure(&mut self) {
        let members = [self.replicas[0].own(), self.replicas[1].own()];
        for (replica, peer) in [(0, members[1]), (1, members[0])] {
            for pg_id in [pg(0), pg(1)] {
                let primary = Some(members[self.primary(pg_id)].device);
                let epoch = self.epoch;
                let in_sync = members.to_vec();
                let volatility = self.volatility();
                let writeback = self.writeback;
                let forced = false;
                let needs_activation = false;
                let config = CoreConfig {
                    pg: pg_id,
                    epoch,
                    primary,
                    in_sync,
                    min_in_sync: 1,
                    volatility,
                    writeback,
                    forced,
                    needs_activation,
                    coding: None,
                };
                let worker = &mut self.replicas[replica].worker;
                worker.pgs.get_or_create(worker.links.connected(), pg_id);
                worker.pgs.push(pg_id, Event::PeerConnected(peer));
                worker.pgs.extend(self.volumes.as_ref().map(|volumes| (pg_id, volumes.trees_event())));
                worker.pgs.push(pg_id, Event::Config { config, joiners: Vec::new() });
            }
        }
    }

    /// Runs the test's two replicas until both PGs serve client IO.
    async fn serve(&mut self) {
        self.configure();
        let mut given = self.handed_over;
        for turn in 0.. {
            if turn > 1000 {
                let status = |replica: &TestReplica| {
                    replica.worker.pgs.replicas().map(|slot| slot.core.status()).collect::<Vec<_>>()
                };
                panic!("epoch {}: the PGs are not serving: {:?}", self.epoch, self.replicas.each_ref().map(status));
            }
            self.run_until_idle().await;
            if given != self.handed_over {
                given = self.handed_over;
                self.epoch = self.epoch.next();
                self.configure();
                continue;
            }
            let served = |pg_id: PgId| self.replicas[self.primary(pg_id)].worker.pgs[&pg_id].core.is_serving();
            if served(pg(0)) && served(pg(1)) {
                return;
            }
            for replica in &mut self.replicas {
                replica.worker.pgs.broadcast(|| Event::Tick { jitter: 0 });
            }
        }
    }

    /// Processes the completions and events of one replica. Returns whether there were any.
    fn pump(&mut self, at: usize) -> bool {
        let mut some = false;
        let replica = &mut self.replicas[at];
        while let Ok(fetched) = replica.fetched.try_recv() {
            replica.worker.disk_reader().on_completion(fetched);
        }
        if let Poll::Ready(durable) = replica.worker.store.poll_durable(&mut Context::from_waker(Waker::noop())) {
            replica.worker.on_durable(durable);
            some = true;
        }
        some |= !replica.worker.pgs.events().is_empty();
        let mut effects = Vec::new();
        while let Some((pg_id, _)) = self.replicas[at].worker.pgs.handle_next(|| self.now, &mut effects) {
            for effect in effects.drain(..) {
                match effect {
                    Effect::Send(message) => self.send(message),
                    Effect::Reply { request, outcome } => self.on_reply(request, &outcome),
                    Effect::Propose(Proposal { reason: ProposalReason::HasNewerWrites(_), expected_epoch, .. })
                        if expected_epoch == self.epoch =>
                    {
                        self.handed_over[pg_id.index.get() as usize] ^= true;
                    }
                    Effect::Propose(_) | Effect::FetchConfig { .. } | Effect::RenewLeases => {}
                    other => {
                        if let Effect::Apply { write, .. } = &other
                            && self.primary(pg_id) == at
                        {
                            self.on_ordered(write.chunk, RequestId(write.operation.0));
                        }
                        self.replicas[at].worker.execute(pg_id, other);
                    }
                }
            }
        }
        some
    }

    /// Sends a message between the test's two replicas, encoding and decoding it as on the network.
    fn send(&mut self, mut message: Message<Payload>) {
        let to = usize::from(message.to == self.replicas[1].own());
        if self.fault == Some(InjectedFault::Altered)
            && to == 1
            && let Body::Write { write, .. } = &mut message.body
            && let WriteKind::Data(payload) = &mut write.kind
        {
            let altered: Vec<u8> = payload.data.iter().map(|byte| byte ^ 0x55).collect();
            *payload = Payload::computed(altered.into());
            self.fault = None;
        }
        let mut body = Vec::new();
        let payload = wire::encode(&message, &mut self.trees[to], &mut body);
        let decoded = wire::decode(&body, payload, &mut self.trees[to]);
        self.wires[to].push_back(decoded.expect("a sent message decodes"));
    }

    fn deliver(&mut self, to: usize) -> bool {
        let Some(message) = self.wires[to].pop_front() else { return false };
        self.replicas[to].worker.pgs.push(message.pg, Event::Message(message));
        self.pump(to);
        true
    }

    fn on_reply(&mut self, request: RequestId, outcome: &Outcome<Payload>) {
        let mut writes = self.history.values_mut().flatten();
        if let Some(covered) = self.flushes.remove(&request) {
            assert!(
                matches!(outcome, Outcome::Flushed { .. }),
                "the FLUSH names the current volatility id: {outcome:?}"
            );
            return writes.filter(|write| covered.contains(&write.request)).for_each(|write| write.must_survive = true);
        }
        if self.volumes.is_some()
            && matches!(outcome, Outcome::Refused(PgRejection::NoSpace { .. } | PgRejection::Cancelled))
        {
            return self.history.values_mut().for_each(|writes| writes.retain(|write| write.request != request));
        }
        assert!(matches!(outcome, Outcome::Written { .. }), "every write has space: {outcome:?}");
        let write = writes.find(|write| write.request == request).expect("the request is known");
        write.answered = true;
        write.must_survive |= !self.writeback || write.fua || self.fault == Some(InjectedFault::NoFlush);
    }

    /// Sends a FLUSH to one PG, covering every write acknowledged there so far (safety rule S14).
    fn flush(&mut self, pg_id: PgId) {
        self.operation += 1;
        let request = RequestId(self.operation);
        let writes = (0..CHUNKS).filter(|index| pg(*index) == pg_id).flat_map(|index| &self.history[&chunk(index)]);
        let covered = writes.filter(|write| write.answered && !write.must_survive).map(|write| write.request).collect();
        self.flushes.insert(request, covered);
        let flush = ClientFlush { request, epoch: self.epoch, volatility: self.volatility() };
        let primary = self.primary(pg_id);
        self.replicas[primary].worker.pgs.push(pg_id, Event::Flush(flush));
        self.pump(primary);
    }

    /// Runs the test's two replicas until no request, message or disk operation is in flight.
    async fn run_until_idle(&mut self) {
        loop {
            // Yield, so that the async tasks that perform the replicas' disk reads can run.
            tokio::task::yield_now().await;
            let mut moved = false;
            for at in [0, 1] {
                moved |= self.pump(at);
                moved |= self.deliver(at);
                moved |= self.replicas[at].device.step(&mut self.random) | self.replicas[at].meta.step();
            }
            if !moved
                && self
                    .replicas
                    .iter()
                    .all(|replica| replica.worker.pgs.events().is_empty() && replica.fetched.is_empty())
            {
                return;
            }
        }
    }

    fn write(&mut self, index: u64, blocks: BlockRange, tag: u32) {
        let id = chunk(index);
        let pg_id = pg(index);
        let primary = self.primary(pg_id);
        let layer = self.volumes.as_ref().map_or(LayerId(0), |volumes| volumes.random_head(&mut self.random));
        let head = self.volumes.as_ref().map(|volumes| Head::layered(layer, Arc::new(volumes.tree.view(layer))));
        let worker = &mut self.replicas[primary].worker;
        let creates_chunk = tag != 0 && !worker.store.is_allocated(ChunkId { layer, ..id }, blocks);
        if creates_chunk && layer == LayerId(0) && !worker.store.reserve(pg_id, id, 0) {
            return;
        }
        self.operation += 1;
        let request = RequestId(self.operation);
        let bytes = tagged::data(tag, blocks.count().into());
        let fua = self.writeback && self.operation.is_multiple_of(7);
        let write = ClientWrite {
            request,
            epoch: self.epoch,
            client: CLIENT,
            operation: OperationId(self.operation),
            low_water: OperationId(self.operation.saturating_sub(200)),
            chunk: id,
            head: head.unwrap_or_default(),
            extent: Extent { offset: u32::from(blocks.first()) * BLOCK_SIZE, length: blocks.bytes() as u32 },
            kind: if tag == 0 { WriteKind::Zeroes } else { WriteKind::Data(Payload::computed(bytes.into())) },
            merge: false,
            creates_chunk,
            spare: false,
            fua,
            trace: None,
        };
        let write_of = Write { request, layer, blocks, tag, fua, ordered: false, answered: false, must_survive: false };
        self.history.get_mut(&id).expect("a chunk of the test").push(write_of);
        worker.pgs.push(pg_id, Event::Write(write));
        self.pump(primary);
    }

    fn random_write(&mut self) {
        let count = match self.random.random_range(0..10) {
            // Keep writes small in tests with snapshots: every snapshot layer takes its own disk space for them.
            _ if self.volumes.is_some() => self.random.random_range(1..20),
            0 => self.random.random_range(16..=64),
            1 => BLOCKS_PER_CHUNK as u16,
            _ => self.random.random_range(1..16),
        };
        let first = self.random.random_range(0..=BLOCKS_PER_CHUNK as u16 - count);
        let tag = if self.random.random_ratio(1, 8) { 0 } else { self.random.random() };
        let index = self.random.random_range(0..CHUNKS);
        self.write(index, BlockRange::new(first, count).expect("inside"), tag);
    }

    /// Performs one random step of the power loss test's workload.
    async fn random_action(&mut self) {
        self.now.0 += 1000;
        let at = self.random.random_range(0..2);
        match self.random.random_range(0..100) {
            0..3 if self.writeback => self.flush(pg(at as u64)),
            0..3 if self.volumes.is_some() => self.change_volumes(),
            3..6 if self.volumes.is_some() => self.merge(at),
            0..20 => self.random_write(),
            20..55 => drop(self.deliver(at)),
            55..80 => drop(self.replicas[at].device.step(&mut self.random)),
            80..83 => drop(self.replicas[at].meta.step()),
            _ => {
                tokio::task::yield_now().await;
                self.pump(at);
            }
        }
    }

    /// Returns a counter that changes whenever a disk operation is submitted or completed.
    fn boundary(&self) -> u64 {
        self.replicas.iter().map(|replica| replica.device.boundary() + replica.meta.queued() as u64).sum()
    }

    /// Returns both replicas as they would restart after a power loss now. `self` keeps running.
    fn after_power_loss(&mut self) -> Self {
        let style = self.random.random_range(0..5);
        let mut random = ChaCha8Rng::seed_from_u64(self.random.random());
        let replicas = [0, 1].map(|at| {
            let replica = &self.replicas[at];
            let device = replica.device.after_power_loss(|page| match style {
                0 => [false; SECTORS],
                1 => [true; SECTORS],
                2 => [page.number < page.total / 2; SECTORS],
                3 => [page.number >= page.total / 2; SECTORS],
                _ => std::array::from_fn(|_| random.random()),
            });
            let meta = replica.meta.after_power_loss(random.random_range(0..=replica.meta.queued()));
            TestReplica::open(at as u8 + 1, device, meta)
        });
        let writes = |writes: &Vec<Write>| {
            let copied = writes.iter().map(|write| Write { ..*write });
            copied.collect()
        };
        let history = self.history.iter().map(|(id, all)| (*id, writes(all))).collect();
        let epoch = Epoch(self.epoch.0 + 1);
        let first = self.random.random_range(0..2);
        let writeback = self.writeback;
        let volumes = self.volumes.clone();
        Self { writeback, volumes, ..Self::from_parts(random, replicas, epoch, first, self.operation, history) }
    }

    /// Checks that no acknowledged write is lost, each chunk reflects a prefix of its writes, and the replicas match.
    async fn check(&mut self) {
        for index in 0..CHUNKS {
            let id = chunk(index);
            let views = self.volumes.as_ref().map_or_else(|| Volumes::new().views(), Volumes::views);
            let mut tags = Vec::new();
            for view in &views {
                let mut content = Vec::new();
                for replica in &mut self.replicas {
                    let read = replica.worker.store.read_through(view, id, BlockRange::WHOLE).await;
                    let read = read.expect("stored data is readable");
                    content.push((read.version, read.data));
                }
                let theirs = content.pop().expect("two replicas");
                let own = content.pop().expect("two replicas");
                assert_eq!(own.0, theirs.0, "I4: chunk {index} has one version");
                assert!(own.1 == theirs.1, "I4: chunk {index} is the same on both replicas");
                tags.push(tagged::tags(&own.1));
            }
            if let Some(Volumes { tree, .. }) = &self.volumes {
                let [own, theirs] =
                    [0, 1].map(|at| format!("{:?}", self.replicas[at].worker.store.sums(id, tree).unwrap()));
                assert_eq!(own, theirs, "L11: the live layers of chunk {index} match, however far each replica merged");
            }
            let writes = self.history.get_mut(&id).expect("a chunk of the test");
            let required = writes.iter().rposition(|write| write.must_survive).map_or(0, |last| last + 1);
            // After the power loss, all volumes and snapshots must reflect the same prefix of the write order.
            let mut layers = Layers::default();
            writes[..required].iter().for_each(|write| layers.put(write));
            let surviving = (required..=writes.len()).find(|count| {
                writes[required..*count].last().into_iter().for_each(|write| layers.put(write));
                views.iter().zip(&tags).all(|(view, tags)| layers.visible_tags(view, id.index) == *tags)
            });
            let Some(surviving) = surviving else {
                panic!("I2: chunk {index} matches no prefix of at least {required} of its writes");
            };
            // Non-durable writes that the power loss dropped never come back.
            writes.truncate(surviving);
        }
        for pg_id in [pg(0), pg(1)] {
            let [own, theirs] = [0, 1].map(|at| sorted(self.replicas[at].worker.store.operations(pg_id)));
            assert_eq!(own, theirs, "I4: the operation ids of {pg_id}");
        }
    }
}

fn sorted(operations: OperationSnapshot) -> Vec<String> {
    let mut all: Vec<_> = operations.entries.iter().map(|entry| format!("{entry:?}")).collect();
    all.sort_unstable();
    all
}
