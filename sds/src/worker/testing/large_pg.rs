//! Resync and scrub of a PG with several list pages, on real workers and stores.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use futures::FutureExt as _;
use pflex_proto::{
    ids::{Epoch, Member, VolatilityId},
    pg_config::PgConfig,
};
use tokio::{sync::mpsc, task::LocalSet};

use super::many_chunks::{pg, worker_of};
use crate::{
    replication::{Body, CoreConfig, Event, Time},
    worker::{Report, ScrubOrder, disk::reader::ReadCompletion, event_loop::Worker},
};

const CHUNKS: u64 = 1_300;
const TIMEOUT: Duration = Duration::from_secs(300);

/// A worker whose event loop the test runs.
struct Node {
    worker: Worker,
    reads: mpsc::UnboundedReceiver<ReadCompletion>,
    reports: mpsc::Receiver<Report>,
}

impl Node {
    async fn new(n: u8, chunks: u64) -> Self {
        let (mut worker, reports) = worker_of(n, 1, chunks).await;
        let (sender, reads) = mpsc::unbounded_channel();
        worker.read_completions = sender;
        worker.links.tap = Some(Vec::new());
        worker.pgs.get_or_create(worker.links.connected(), pg(0));
        Self { worker, reads, reports }
    }

    fn configure(&mut self, primary: Member, joiners: Vec<Member>) {
        let config = CoreConfig {
            pg: pg(0),
            epoch: Epoch(1),
            primary: Some(primary.device),
            in_sync: vec![primary],
            min_in_sync: 1,
            volatility: VolatilityId(1),
            writeback: false,
            forced: false,
            needs_activation: false,
            coding: None,
        };
        self.worker.pgs.push(pg(0), Event::Config { config, joiners });
    }

    async fn iterate(&mut self) {
        if let Some(durable) = self.worker.store.durable().now_or_never() {
            self.worker.on_durable(durable);
        }
        while let Ok(read) = self.reads.try_recv() {
            self.worker.disk_reader().on_completion(read);
        }
        self.worker.settle();
        tokio::task::yield_now().await;
    }

    fn versions(&self) -> Vec<crate::store::ChunkEntry> {
        let mut versions = self.worker.store.versions(pg(0), None);
        versions.sort_by_key(|entry| entry.chunk);
        versions
    }
}

/// Resyncs a joiner that has 1,100 of the chunks. Returns the number of pages requested, and of chunks copied.
async fn resync() -> (usize, usize) {
    let mut nodes = [Node::new(1, CHUNKS).await, Node::new(2, 1_100).await];
    let members = [nodes[0].worker.env.own, nodes[1].worker.env.own];
    for (node, peer) in nodes.iter_mut().zip(members.into_iter().rev()) {
        node.worker.pgs.push(pg(0), Event::PeerConnected(peer));
        node.configure(members[0], vec![members[1]]);
    }
    let started = Instant::now();
    let mut requested = 0;
    let mut copied = 0;
    while !matches!(nodes[0].reports.try_recv(), Ok(Report::Propose { .. })) {
        assert!(started.elapsed() < TIMEOUT, "{:?}", nodes[0].worker.pgs[&pg(0)].core.status());
        for from in [0, 1] {
            nodes[from].iterate().await;
            for message in nodes[from].worker.links.tap.replace(Vec::new()).unwrap() {
                requested += usize::from(matches!(message.body, Body::ListMore { .. }));
                copied += usize::from(matches!(message.body, Body::SyncChunk { .. }));
                nodes[1 - from].worker.pgs.push(pg(0), Event::Message(message));
            }
        }
    }
    assert_eq!(nodes[0].versions(), nodes[1].versions());
    (requested, copied)
}

#[tokio::test]
async fn a_resync_copies_what_the_joiner_lacks_page_by_page() {
    assert_eq!(LocalSet::new().run_until(resync()).await, (550, 200));
}

#[tokio::test]
async fn a_scrub_checks_every_chunk_once_and_many_in_one_tick() {
    let scrub = async {
        let mut node = Node::new(1, CHUNKS).await;
        let own = node.worker.env.own;
        let config = PgConfig {
            pg: pg(0),
            epoch: Epoch(1),
            primary: Some(own.device),
            in_sync: vec![own],
            replicas: vec![own.device],
            volatility: VolatilityId(1),
            forced: false,
            to_activate: false,
            coding: None,
        };
        Arc::make_mut(&mut node.worker.env.map).insert_pg(config);
        node.configure(own, Vec::new());
        node.worker.scrub.set_order(Some(ScrubOrder { pass: 1, bytes_per_second: 0 }));
        let counters = Arc::clone(&node.worker.env.counters);
        let mut ticks = 0;
        while !counters.scrub_done.load(Ordering::Relaxed) {
            ticks += 1;
            assert!(ticks < CHUNKS / 2, "{} chunks are checked", counters.scrubbed_chunks.load(Ordering::Relaxed));
            node.worker.env.simulated_time = Some(Time(ticks * 50_000_000));
            let Worker { scrub, env, store, pgs, split, .. } = &mut node.worker;
            scrub.tick(env, store.narrow(), pgs, split);
            for _ in 0..100 {
                node.iterate().await;
            }
        }
        assert_eq!(counters.scrubbed_chunks.load(Ordering::Relaxed), CHUNKS);
    };
    LocalSet::new().run_until(scrub).await;
}
