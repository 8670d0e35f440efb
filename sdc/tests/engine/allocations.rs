//! Counts the allocations of the engine. The fake servers run on other threads.

use super::*;

#[test]
fn a_small_request_allocates_no_more_than_it_does_today() {
    let servers = tokio::runtime::Runtime::new().unwrap();
    let cluster = servers.block_on(FakeCluster::start(1, 1));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let client = runtime.block_on(async { client(&cluster, timeouts()) });
    let data = Bytes::from(pattern(BLOCK as usize, 1));
    // Timers and the growth of tables add to some requests.
    let fewest = |request: &dyn Fn()| (0..200).map(|_| allocation_counter::measure(request).count_total).min();
    let write =
        fewest(&|| runtime.block_on(client.volume.write(ByteOffset(0), data.clone(), Durability::Policy)).unwrap());
    let read = fewest(&|| drop(runtime.block_on(client.volume.read(ByteRange::new(0, BLOCK))).unwrap()));
    // Both have the channel for their outcome, and a write has its range lock.
    assert_eq!((read, write), (Some(1), Some(2)));
}

#[test]
fn a_connection_keeps_no_receive_buffer() {
    const DEVICES: u32 = 32;
    let servers = tokio::runtime::Runtime::new().unwrap();
    let cluster = servers.block_on(FakeCluster::start(DEVICES, 1));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let client = runtime.block_on(async { client(&cluster, timeouts()) });
    let kept = allocation_counter::measure(|| {
        for device in (1..=DEVICES).map(DeviceId) {
            cluster.promote(Some(device));
            cluster.publish();
            runtime.block_on(client.volume.read(ByteRange::new(0, BLOCK))).unwrap();
        }
    });
    assert!(kept.bytes_current < i64::from(DEVICES) * (48 << 10), "{} bytes", kept.bytes_current);
}
