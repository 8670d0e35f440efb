//! Counts the allocations of the data thread, from a request's bytes to those of its reply.

use std::sync::Arc;

use pflex_proto::{
    frame::HEADER_SIZE,
    ids::{DeviceUuid, SdsId},
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::loopback::Fixture;
use crate::{
    device::{FileConfig, FileDevice},
    store::{FormatConfig, Geometry, MemoryMeta, Store},
    worker::testing,
};

const DEPTH: usize = 8;

/// Returns the fewest allocations of a round of [`DEPTH`] reads, or writes of `fill`. A tick adds to some rounds, and so
/// does the growth of tables. `None` without `io_uring`.
fn allocations_per_round(fill: Option<u8>) -> Option<u64> {
    let directory = tempfile::tempdir().unwrap();
    let geometry = Geometry { units: 16, ..Geometry::for_size(1 << 30, 0).unwrap() };
    let files = FileConfig::default_layout(&directory.path().join("device"));
    let device = FileDevice::create(&files, geometry.front_bytes(), geometry.total_bytes(), false).unwrap();
    let cluster = testing::CLUSTER;
    let uuid = DeviceUuid::from_bytes([2; 16]);
    let meta = MemoryMeta::new();
    let format = FormatConfig { cluster, sds: SdsId(1), uuid, journal_bytes: Some(0), self_contained: false };
    Store::format(&device, geometry, meta.as_ref(), &format).unwrap();

    let runtime = tokio::runtime::LocalRuntime::new().unwrap();
    let (fixture, mut client, reply_bytes) = runtime.block_on(async {
        let fixture = Fixture::start_on(Arc::new(device), meta, true).await;
        fixture.finish_reads();
        let mut client = fixture.client().await;
        client.read_length = 4096;
        client.request(1, fill).await;
        let reply = client.socket.next().await;
        assert_eq!(reply.payload.first(), fill.is_none().then_some(&2), "{reply:?}");
        (fixture, client, HEADER_SIZE + reply.header.rest_len())
    });
    if pflex_testing::skip_if(!fixture.has_ring, "the kernel refuses io_uring") {
        return None;
    }
    let mut replies = vec![0; DEPTH * reply_bytes];
    let round = |_| {
        let requests: Vec<_> = (0..DEPTH).flat_map(|_| client.encode(1, fill)).collect();
        let socket = client.socket.0.stream_mut();
        let exchange = async {
            socket.write_all(&requests).await.unwrap();
            socket.read_exact(&mut replies).await.unwrap();
        };
        allocation_counter::measure(|| runtime.block_on(exchange)).count_total
    };
    (0..200).map(round).min()
}

#[test]
fn a_small_read_allocates_nothing() {
    assert_eq!(allocations_per_round(None).unwrap_or(0), 0);
}

#[test]
fn a_small_write_allocates_no_more_than_it_does_today() {
    let allocations = allocations_per_round(Some(9)).unwrap_or(0);
    assert!(allocations <= 10 * DEPTH as u64, "{allocations} in {DEPTH} writes");
}
