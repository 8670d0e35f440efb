//! Space granted in advance, between two real workers and stores (safety rule S4).

use std::sync::Arc;

use futures::FutureExt as _;
use pflex_proto::{
    ids::{ChunkId, ChunkIndex, Epoch, OperationId, PgId, VolatilityId},
    sizes_and_chunk_to_pg::BLOCK_SIZE,
};
use tokio::{sync::mpsc, task::LocalSet};

use super::{config_of, disk_with};
use crate::{
    checksummed_payload::Payload,
    replication::{Body, ClientKey, ClientWrite, CoreConfig, Event, Extent, Head, RequestId, WriteKind},
    worker::event_loop::Worker,
};

const UNITS: u32 = 100;
const SPARE: usize = 10;

/// Returns the primary and the secondary of the default PG.
fn pair() -> [Worker; 2] {
    let mut workers = [1, 2].map(|n| {
        let (device, meta) = disk_with(n, UNITS);
        Worker::new(config_of(n, device, &meta).0, Arc::default(), mpsc::channel(1).1)
    });
    let pg = PgId::default();
    let members = workers.each_ref().map(|worker| worker.env.own);
    let config = CoreConfig {
        pg,
        epoch: Epoch(1),
        primary: Some(members[0].device),
        in_sync: members.to_vec(),
        min_in_sync: 1,
        volatility: VolatilityId(1),
        writeback: false,
        forced: false,
        needs_activation: false,
        coding: None,
    };
    for (worker, peer) in workers.iter_mut().zip(members.into_iter().rev()) {
        worker.links.tap = Some(Vec::new());
        worker.store.set_spare_units(SPARE);
        worker.pgs.get_or_create(worker.links.connected(), pg);
        worker.pgs.push(pg, Event::PeerConnected(peer));
        worker.pgs.push(pg, Event::Config { config: config.clone(), joiners: Vec::new() });
    }
    exchange(&mut workers);
    workers
}

/// Delivers messages until all have been answered. Returns the number of requests for a reservation.
fn exchange(workers: &mut [Worker; 2]) -> usize {
    let mut reservations = 0;
    for from in [0, 1].repeat(10) {
        if let Some(durable) = workers[from].store.durable().now_or_never() {
            workers[from].on_durable(durable);
        }
        workers[from].settle();
        for message in workers[from].links.tap.replace(Vec::new()).unwrap() {
            reservations += usize::from(matches!(message.body, Body::Reserve { .. }));
            workers[1 - from].pgs.push(message.pg, Event::Message(message));
        }
    }
    reservations
}

fn create_chunk(workers: &mut [Worker; 2], index: u64) -> usize {
    let write = ClientWrite {
        request: RequestId(index),
        epoch: Epoch(1),
        client: ClientKey { sdc: Default::default(), volume: Default::default() },
        operation: OperationId(index),
        low_water: OperationId(0),
        chunk: ChunkId { index: ChunkIndex(index), ..ChunkId::default() },
        head: Head::default(),
        extent: Extent::block(0),
        kind: WriteKind::Data(Payload::computed(vec![1; BLOCK_SIZE as usize].into())),
        merge: false,
        creates_chunk: true,
        spare: false,
        fua: false,
        trace: None,
    };
    workers[0].pgs.push(PgId::default(), Event::Write(write));
    exchange(workers)
}

#[tokio::test]
async fn a_secondary_grants_space_until_it_is_short_and_fills_to_its_last_chunk() {
    let test = async {
        let mut workers = pair();
        assert_eq!((1..=50).map(|index| create_chunk(&mut workers, index)).sum::<usize>(), 1, "round trips");
        assert_eq!(workers[1].store.stats().units_available, UNITS - 50, "the grant counts as free");
        let others = (1000..).map(|index| ChunkId { index: ChunkIndex(index), ..ChunkId::default() });
        assert!(others.take(35).all(|chunk| workers[1].store.reserve(PgId::default(), chunk, SPARE)));
        assert_eq!(workers[1].store.grants_to_recall().count(), 1);
        workers[1].on_tick();
        exchange(&mut workers);
        assert_eq!(workers[1].store.grants_to_recall().count(), 0, "the primary has returned the grant");
        assert_eq!((51..=60).map(|index| create_chunk(&mut workers, index)).sum::<usize>(), 10, "round trips");
        assert_eq!(workers.each_ref().map(|worker| worker.store.stats().chunks), [55, 55]);
    };
    LocalSet::new().run_until(test).await;
}
