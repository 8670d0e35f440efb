//! Tests of the IO engine against fake SDSs that disconnect, delay, refuse, corrupt, fail over and crash.
//!
//! Random tests print their seed and take one from `PFLEX_SEED`.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod allocations;
mod candidate_chunks;
mod connecting;
#[path = "testing/fake_sds/mod.rs"]
mod fake_sds;
mod flush;
mod random_faults;
mod skip_already_zero_chunks;
mod write_fencing;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use fake_sds::{FakeCluster, Faults, PG_COUNT, POOL, Shared};
use pflex_common::map::Limits;
use pflex_proto::ids::{ByteOffset, ClusterId, DeviceId, LayerId, ProcessId, SdcId, TokenId, VolumeId, VtreeId};
use pflex_sdc::block::{BlockBackend, ByteRange, Durability, Extent, ExtentState, IoError, ZeroOptions};
use pflex_sdc::engine::qos_and_stats_backend::{MeteredBackend, Usage};
use pflex_sdc::engine::split_into_chunks::Layout;
use pflex_sdc::engine::tokens::VolumeToken;
use pflex_sdc::engine::tokens::per_io_token_fetcher::{Plan, TokenResult};
use pflex_sdc::engine::volume::{AdmitAll, VolumeBackend};
use pflex_sdc::engine::{Engine, Identity, IoTimeouts, TokenKeeper, TokenSource, UnflushedMarks, VolumeSpec};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio_util::sync::{CancellationToken, DropGuard};

const PROCESS: [u8; 16] = [5; 16];
const VOLUME: VolumeId = VolumeId(9);
const BLOCK: u64 = 4096;

/// A source of IO tokens that signs with the fake cluster's secret.
struct Issuer {
    shared: Arc<Mutex<Shared>>,
    next: AtomicU64,
}

impl TokenSource for Issuer {
    async fn issue(&self, volumes: &[VolumeId]) -> anyhow::Result<Vec<VolumeToken>> {
        let id = TokenId(self.next.fetch_add(1, Ordering::Relaxed));
        let owner = (ClusterId::default(), SdcId(1), ProcessId::from_bytes(PROCESS));
        let issue = |volume: &VolumeId| {
            let (signed, key) = self.shared.lock().unwrap().token(owner, id, *volume);
            VolumeToken { volume: *volume, signed, key }
        };
        Ok(volumes.iter().map(issue).collect())
    }

    async fn issue_for(&self, plans: &[Plan]) -> anyhow::Result<Vec<TokenResult>> {
        Ok(plans.iter().map(|_plan| Err("the fake cluster has no volume in per-io mode".to_owned())).collect())
    }
}

struct Client {
    volume: VolumeBackend,
    engine: Arc<Engine>,
    keeper: Arc<TokenKeeper>,
    _tokens: DropGuard,
}

fn client(cluster: &FakeCluster, timeouts: IoTimeouts) -> Client {
    client_of(cluster, timeouts, UnflushedMarks::disabled(), false)
}

fn client_of(cluster: &FakeCluster, timeouts: IoTimeouts, marks: UnflushedMarks, writeback: bool) -> Client {
    client_of_boot(cluster, timeouts, marks, writeback, 1)
}

fn client_of_boot(
    cluster: &FakeCluster,
    timeouts: IoTimeouts,
    marks: UnflushedMarks,
    writeback: bool,
    boot: u64,
) -> Client {
    let process = ProcessId::from_bytes(PROCESS);
    let identity = Identity { cluster: ClusterId::default(), sdc: SdcId(1), process, boot };
    let engine = Engine::new(identity, timeouts, Arc::clone(&cluster.routes), marks);
    let keeper = Arc::new(TokenKeeper::default());
    let shutdown = CancellationToken::new();
    let auth = keeper.auth(VOLUME);
    let issuer = Issuer { shared: Arc::clone(&cluster.shared), next: AtomicU64::new(1) };
    let stop = shutdown.clone();
    let running = Arc::clone(&keeper);
    tokio::spawn(async move { running.run(issuer, stop).await });
    let layout = Layout { pool: POOL, pg_count: PG_COUNT, vtree: VtreeId(9), layer: LayerId(0) };
    let volume = engine.volume(VolumeSpec { id: VOLUME, name: "demo".into(), layout, writeback, per_io: false }, &auth);
    let session = volume.session(&CancellationToken::new());
    Client { volume: VolumeBackend::new(volume, session, AdmitAll), engine, keeper, _tokens: shutdown.drop_guard() }
}

/// Timeouts that are short enough for tests and long enough for a busy machine.
fn timeouts() -> IoTimeouts {
    IoTimeouts {
        io_deadline: Duration::from_secs(30),
        full_wait: Duration::from_secs(60),
        request_timeout: Duration::from_secs(10),
        connect_timeout: Duration::from_secs(2),
        ..IoTimeouts::default()
    }
}

impl Client {
    /// Updates the PG count of the test volume's pool, as a new cluster map would after a PG split.
    fn set_pg_count(&self, pg_count: u32) {
        let spec = self.volume.volume().spec();
        let layout = Layout { pg_count, ..spec.layout };
        self.engine.volume(VolumeSpec { layout, ..(*spec).clone() }, &self.keeper.auth(VOLUME));
    }

    async fn write(&self, offset: u64, data: Vec<u8>) -> Result<(), IoError> {
        self.volume.write(ByteOffset(offset), data.into(), Durability::Policy).await
    }

    fn retries(&self) -> u64 {
        self.volume.volume().statistics().retries.load(Ordering::Relaxed)
    }

    async fn read(&self, offset: u64, length: u64) -> Result<Vec<u8>, IoError> {
        let payload = self.volume.read(ByteRange::new(offset, length)).await?;
        assert_eq!(payload.len() as u64, length, "a read returns exactly the requested length");
        Ok(payload.pieces().flat_map(|piece: Bytes| piece.to_vec()).collect())
    }
}

fn pattern(length: usize, salt: u8) -> Vec<u8> {
    pflex_testing::blocks::data(salt.into(), length)
}

#[tokio::test]
async fn without_a_token_for_the_operation_nothing_is_sent_and_the_deadline_counts_from_the_start() {
    let cluster = FakeCluster::start(1, 1).await;
    let timeouts = IoTimeouts { io_deadline: Duration::from_millis(300), ..IoTimeouts::default() };
    let client = client(&cluster, timeouts);
    let per_io = VolumeSpec { per_io: true, ..(*client.volume.volume().spec()).clone() };
    client.engine.volume(per_io, &client.keeper.auth(VOLUME));
    let started = Instant::now();
    let error = client.volume.write(ByteOffset(0), Bytes::from(vec![1; 4096]), Durability::Stable).await.unwrap_err();
    assert!(error.to_string().contains("no per-IO token for the operation"), "{error}");
    assert!(started.elapsed() >= timeouts.io_deadline);
    assert_eq!(client.volume.volume().writes_in_flight(), 0, "it was never sent, so nothing has to be fenced");
    client.volume.flush().await.expect("a flush needs no per-io token");
}

#[tokio::test]
async fn what_is_written_over_several_chunks_at_any_byte_is_read_back() {
    let cluster = FakeCluster::start(1, 1).await;
    let client = client(&cluster, timeouts());
    let offset = (1 << 20) - 777;
    let data = pattern(3 << 20, 3);
    client.write(offset, data.clone()).await.unwrap();
    assert_eq!(client.read(offset, data.len() as u64).await.unwrap(), data);
    assert_eq!(client.read(offset - 10, 20).await.unwrap(), [&[0; 10][..], &data[..10]].concat());
    assert!(client.read(100 << 20, 2 << 20).await.unwrap().iter().all(|byte| *byte == 0), "holes are zeros");
    client.volume.flush().await.unwrap();
}

#[tokio::test]
async fn trim_drops_whole_blocks_only_and_zeroes_are_exact() {
    let cluster = FakeCluster::start(1, 1).await;
    let client = client(&cluster, timeouts());
    client.write(0, vec![1; 8 * 4096]).await.unwrap();
    client.volume.trim(ByteRange::new(100, 3 * BLOCK), Durability::Policy).await.unwrap();
    let data = client.read(0, 8 * BLOCK).await.unwrap();
    let zeros =
        |data: &[u8]| data.iter().enumerate().filter(|(_, byte)| **byte == 0).map(|(at, _)| at).collect::<Vec<_>>();
    assert_eq!(zeros(&data), (4096..3 * 4096).collect::<Vec<_>>());
    let options = ZeroOptions { durability: Durability::Stable, keep_provisioned: true, only_if_fast: false };
    client.volume.write_zeroes(ByteRange::new(5 * BLOCK + 7, 11), options).await.unwrap();
    let data = client.read(5 * BLOCK, BLOCK).await.unwrap();
    assert_eq!(zeros(&data), (7..18).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_dead_primary_is_waited_for_and_its_successor_found() {
    let mut cluster = FakeCluster::start(2, 1).await;
    let client = client(&cluster, timeouts());
    client.write(0, pattern(4096, 1)).await.unwrap();
    cluster.kill_device(DeviceId(1)).await;
    let writing = client.write(0, pattern(4096, 2));
    let promoting = async {
        tokio::time::sleep(Duration::from_millis(150)).await;
        cluster.promote(Some(DeviceId(2)));
        cluster.publish();
        Instant::now()
    };
    let (written, promoted) = tokio::join!(writing, promoting);
    written.unwrap();
    assert!(promoted.elapsed() < Duration::from_secs(1), "a new map wakes the waiting IO");
    assert_eq!(client.read(0, 4096).await.unwrap(), pattern(4096, 2));
}

#[tokio::test]
async fn a_refusal_brings_the_configuration_before_the_map_does() {
    let cluster = FakeCluster::start(2, 1).await;
    let client = client(&cluster, timeouts());
    client.write(0, pattern(4096, 1)).await.unwrap();
    cluster.promote(Some(DeviceId(2)));
    client.write(0, pattern(4096, 2)).await.unwrap();
    assert_eq!(client.read(0, 4096).await.unwrap(), pattern(4096, 2));
}

#[tokio::test]
async fn without_any_replica_io_waits_until_the_deadline() {
    let cluster = FakeCluster::start(1, 1).await;
    let client = client(&cluster, IoTimeouts { io_deadline: Duration::from_secs(5), ..timeouts() });
    client.write(0, pattern(4096, 1)).await.unwrap();
    cluster.promote(None);
    cluster.publish();
    let started = Instant::now();
    let error = client.write(0, pattern(4096, 2)).await.unwrap_err();
    assert!(matches!(&error, IoError::Failed(why) if why.contains("has no primary")), "{error}");
    assert!(started.elapsed() >= Duration::from_secs(5));
    cluster.promote(Some(DeviceId(1)));
    cluster.publish();
    assert_eq!(client.read(0, 4096).await.unwrap(), pattern(4096, 1));
}

#[tokio::test]
async fn an_expired_token_is_replaced_and_the_session_renewed() {
    let cluster = FakeCluster::start(1, 1).await;
    let client = client(&cluster, timeouts());
    client.write(0, pattern(4096, 1)).await.unwrap();
    cluster.shared().oldest_token = TokenId(3);
    cluster.shared().faults.break_before = 1000;
    let writing = client.write(0, pattern(4096, 2));
    let recovery = async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        cluster.shared().faults.break_before = 0;
    };
    let (written, ()) = tokio::join!(writing, recovery);
    written.unwrap();
}

/// The mapping was read-only when the IO token was issued, so a write must be retried with a newer token.
#[tokio::test]
async fn what_an_older_token_does_not_allow_is_tried_with_a_newer_one() {
    let cluster = FakeCluster::start(1, 1).await;
    let client = client(&cluster, timeouts());
    client.read(0, 4096).await.unwrap();
    cluster.shared().writes_since = TokenId(2);
    client.write(0, pattern(4096, 1)).await.unwrap();
    cluster.shared().writes_since = TokenId(u64::MAX);
    let error = client.write(0, pattern(4096, 2)).await.unwrap_err();
    assert!(matches!(error, IoError::NotAllowed(_)), "the newer token does not allow it either: {error}");
}

/// After an MDM outage, the new leader's first tokens can reach an SDS before that SDS has heard from the leader.
#[tokio::test]
async fn a_refused_token_renewal_does_not_delay_io() {
    let cluster = FakeCluster::start(1, 1).await;
    let client = client(&cluster, timeouts());
    client.write(0, pattern(4096, 1)).await.unwrap();
    // The first write may have been retried while it waited for the first IO token.
    let retries = client.retries();
    cluster.shared().faults.refuse_renewals = true;
    let auth = client.keeper.auth(VOLUME);
    auth.request_newer(auth.version()).changed().await.unwrap();
    let mut salt = 0_u8;
    while cluster.shared().renewals_refused < 3 {
        salt = salt.wrapping_add(1);
        client.write(0, pattern(4096, salt)).await.unwrap();
        assert_eq!(client.read(0, 4096).await.unwrap(), pattern(4096, salt));
    }
    assert_eq!(
        (cluster.shared().sessions, client.retries()),
        (1, retries),
        "each write was sent once, in the existing session"
    );
    // Once the device accepts the new IO token, the session is renewed.
    cluster.shared().faults.refuse_renewals = false;
    while cluster.shared().sessions == 1 {
        client.write(0, pattern(4096, 7)).await.unwrap();
    }
    assert_eq!(client.retries(), retries);
    assert_eq!(client.read(0, 4096).await.unwrap(), pattern(4096, 7));
}

/// The requests that follow a renewal on the connection still carry the old session's MAC.
#[tokio::test]
async fn writes_continue_in_the_old_session_during_a_renewal() {
    let cluster = FakeCluster::start(1, 1).await;
    let client = client(&cluster, timeouts());
    client.write(0, pattern(4096, 0)).await.unwrap();
    let auth = client.keeper.auth(VOLUME);
    auth.request_newer(auth.version()).changed().await.unwrap();
    for salt in 1..=2 {
        let writes = (0..8).map(|block| client.write(block * BLOCK, pattern(4096, salt)));
        futures::future::try_join_all(writes).await.unwrap();
    }
    assert!(cluster.shared().sessions > 1, "the session was renewed");
    assert_eq!(client.read(7 * BLOCK, BLOCK).await.unwrap(), pattern(4096, 2));
}

#[tokio::test]
async fn a_volume_that_is_no_longer_mapped_fails_at_once() {
    let cluster = FakeCluster::start(1, 1).await;
    let client = client(&cluster, timeouts());
    client.volume.volume().close();
    assert!(
        matches!(client.write(0, vec![1]).await, Err(error @ IoError::Unmapped(_)) if error.to_string().contains("no longer mapped"))
    );
}

#[tokio::test]
async fn a_read_corrupted_in_transit_is_retried() {
    let cluster = FakeCluster::start(1, 1).await;
    let client = client(&cluster, timeouts());
    client.write(3, pattern(9000, 1)).await.unwrap();
    cluster.shared().faults.damage = 500;
    for _ in 0..20 {
        assert_eq!(client.read(3, 9000).await.unwrap(), pattern(9000, 1));
        assert_eq!(client.read(4096, 4096).await.unwrap(), pattern(9000, 1)[4093..4093 + 4096]);
    }
    assert!(client.retries() > 0);
}

#[tokio::test]
async fn allocation_is_reported_as_the_primaries_know_it() {
    let cluster = FakeCluster::start(1, 1).await;
    let client = client(&cluster, timeouts());
    client.write((1 << 20) - BLOCK, vec![1; 2 * BLOCK as usize]).await.unwrap();
    let range = ByteRange::new(100, (40 << 20) + 5);
    let reported = |extents: Vec<Extent>| extents.into_iter().map(|e| (e.state, e.length.0)).collect::<Vec<_>>();
    let extents = reported(client.volume.extents(range, 100).await.unwrap());
    let before = (1 << 20) - BLOCK - 100;
    let after = range.length.0 - before - 2 * BLOCK;
    let data = ExtentState::Data;
    let hole = ExtentState::Hole;
    assert_eq!(extents, [(hole, before), (data, 2 * BLOCK), (hole, after)], "neighbours in two chunks are one extent");
    assert_eq!(reported(client.volume.extents(range, 1).await.unwrap()), [(hole, before)]);
    let long = reported(client.volume.extents(ByteRange::new(0, 1 << 50), 100).await.unwrap());
    assert!(
        long.iter().map(|(_, length)| length).sum::<u64>() >= 1 << 30,
        "a long range is answered in part, and in time"
    );
}

#[tokio::test]
async fn allocation_survives_a_move_and_what_cannot_be_known_is_data() {
    let cluster = FakeCluster::start(2, 1).await;
    let client = client(&cluster, IoTimeouts { io_deadline: Duration::from_secs(5), ..timeouts() });
    client.write(0, vec![1; BLOCK as usize]).await.unwrap();
    cluster.promote(Some(DeviceId(2)));
    let range = ByteRange::new(0, 2 * BLOCK);
    let states = |extents: Vec<Extent>| extents.into_iter().map(|extent| extent.state).collect::<Vec<_>>();
    let moved = states(client.volume.extents(range, 9).await.unwrap());
    assert_eq!(moved, [ExtentState::Data, ExtentState::Hole], "the query is retried at the new primary");
    cluster.promote(None);
    cluster.publish();
    assert_eq!(
        states(client.volume.extents(range, 9).await.unwrap()),
        [ExtentState::Data],
        "an unknown range is never reported as a hole"
    );
    client.volume.volume().close();
    assert!(matches!(client.volume.extents(range, 9).await, Err(IoError::Unmapped(_))));
}

/// 1,024 queries run 32 at a time, so a deadline per query would take 32 times as long. The test controls the clock.
#[tokio::test(start_paused = true)]
async fn an_unanswered_query_of_many_chunks_has_one_deadline() {
    let cluster = FakeCluster::start(1, 1).await;
    let client = client(&cluster, timeouts());
    cluster.promote(None);
    cluster.publish();
    let started = tokio::time::Instant::now();
    let reported = client.volume.extents(ByteRange::new(5, 1 << 30), 100).await.unwrap();
    let took = started.elapsed();
    assert!(took >= timeouts().io_deadline && took < timeouts().io_deadline + Duration::from_secs(1), "{took:?}");
    assert!(
        matches!(reported[..], [Extent { state: ExtentState::Data, length }] if length.0 + 1 >= (1 << 30) - 5),
        "{reported:?}"
    );
}

#[tokio::test]
async fn zeros_become_holes_in_whole_blocks_unless_they_keep_their_space() {
    let cluster = FakeCluster::start(1, 1).await;
    let client = client(&cluster, timeouts());
    let zero = async |offset, length, keep_provisioned, only_if_fast| {
        let options = ZeroOptions { durability: Durability::Stable, keep_provisioned, only_if_fast };
        let outcome = client.volume.write_zeroes(ByteRange::new(offset, length), options).await;
        let mut writes = std::mem::take(&mut cluster.shared().writes);
        writes.sort_unstable_by_key(|(_, length, _)| *length);
        (outcome, writes)
    };
    use pflex_proto::data::WriteKind::{Zero, ZeroNoHole};
    let (done, writes) = zero(100, 3 * BLOCK, false, true).await;
    done.unwrap();
    let expected = [(Zero, 100, true), (Zero, 3996, true), (Zero, 8192, true)];
    assert_eq!(writes, expected, "the whole blocks by themselves, FUA on each part");
    let (done, writes) = zero(100, 3 * BLOCK, true, false).await;
    done.unwrap();
    assert_eq!(writes, [(ZeroNoHole, 3 * 4096, true)]);
    for (offset, length, keep) in [(0, BLOCK, true), (100, 200, false)] {
        let (refused, writes) = zero(offset, length, keep, true).await;
        assert!(matches!(refused, Err(IoError::NotSupported(_))) && writes.is_empty(), "it would not be fast");
    }
}

#[tokio::test]
async fn overlapping_writes_of_this_client_over_a_chunk_border_are_not_mixed() {
    let cluster = FakeCluster::start(1, 1).await;
    let client = Arc::new(client(&cluster, timeouts()));
    cluster.shared().faults.hold = 300;
    let at = (1 << 20) - 100;
    for round in 0..20_u8 {
        let writers: Vec<_> = (0..4)
            .map(|writer| {
                let client = Arc::clone(&client);
                tokio::spawn(async move { client.write(at, vec![round * 4 + writer + 1; 200]).await.unwrap() })
            })
            .collect();
        for writer in writers {
            writer.await.unwrap();
        }
        let data = client.read(at, 200).await.unwrap();
        assert!(data.iter().all(|byte| *byte == data[0]), "one whole write, although it is two parts");
    }
}

/// A connection closes while its writes are delayed; another connection then writes the same bytes successfully.
#[tokio::test]
async fn a_delayed_write_never_overwrites_a_later_one() {
    for hangs_up in [false, true] {
        let cluster = FakeCluster::start(1, 1).await;
        let client = client(&cluster, timeouts());
        let usage = Usage::new();
        let connection = || {
            let volume = client.volume.volume();
            let session = volume.session(&CancellationToken::new());
            Arc::new(MeteredBackend::new(Arc::clone(volume), session, Arc::clone(&usage), None))
        };
        let first = connection();
        let second = connection();
        usage.throttle.set(Limits { iops: 20, bandwidth: 0 });
        let write = |of: &Arc<MeteredBackend>, offset: u64, fill: u8| {
            let of = Arc::clone(of);
            async move { of.write(ByteOffset(offset), vec![fill; 4096].into(), Durability::Policy).await }
        };
        let held: Vec<_> = (0..12).map(|nth| tokio::spawn(write(&first, nth * 4096, 1))).collect();
        while usage.throttle.waiting() < 5 {
            tokio::task::yield_now().await;
        }
        if hangs_up {
            first.hang_up();
        }
        write(&second, 11 * 4096, 2).await.unwrap();
        let ends: Vec<_> = futures::future::join_all(held).await.into_iter().map(Result::unwrap).collect();
        assert_eq!(ends[11].is_err(), hangs_up, "{:?}", ends[11]);
        assert!(client.read(11 * 4096, 4096).await.unwrap().iter().all(|byte| *byte == 2), "hangs up: {hangs_up}");
    }
}

/// Devices keep a limited number of deduplication records per client, from its oldest unfinished write on. If a write
/// that waits for space counted as that, it would block all other writes.
#[tokio::test]
async fn writes_waiting_for_space_do_not_pin_the_low_water_mark() {
    let cluster = FakeCluster::start(1, 1).await;
    let client = Arc::new(client(&cluster, timeouts()));
    cluster.shared().max_write_bytes = 4096;
    let write = |offset: u64, data: Vec<u8>| {
        let client = Arc::clone(&client);
        tokio::spawn(async move { client.write(offset, data).await })
    };
    // A write across two chunks, followed by an overlapping one.
    let full = write((1 << 20) - 8192, pattern(16384, 1));
    while client.volume.volume().bytes_waiting_for_space() < 16384 {
        tokio::task::yield_now().await;
    }
    let behind = write((1 << 20) - 4096, pattern(4096, 2));
    while client.volume.volume().writes_in_flight() < 2 {
        tokio::task::yield_now().await;
    }
    let before = cluster.shared().highest_low_water;
    for nth in 0..20 {
        client.write((5 << 20) + nth * 4096, pattern(4096, 3)).await.unwrap();
    }
    assert!(cluster.shared().highest_low_water.0 >= before.0 + 19, "only running writes pin the low-water mark");
    cluster.shared().max_write_bytes = u32::MAX;
    full.await.unwrap().unwrap();
    behind.await.unwrap().unwrap();
    assert_eq!(client.volume.volume().bytes_waiting_for_space(), 0);
    let read = client.read((1 << 20) - 8192, 16384).await.unwrap();
    let expected = [&pattern(16384, 1)[..4096], &pattern(4096, 2), &pattern(16384, 1)[8192..]].concat();
    assert!(read == expected, "the later write won");
    assert_eq!(cluster.shared().below_low_water, []);
}

#[tokio::test]
async fn an_open_volume_follows_a_new_name_and_layout_but_its_requests_keep_theirs() {
    let cluster = FakeCluster::start(1, 1).await;
    let client = client(&cluster, timeouts());
    client.write(0, pattern(4096, 1)).await.unwrap();
    let volume = client.volume.volume();
    let other = Layout { vtree: VtreeId(10), ..volume.spec().layout };
    let renamed = VolumeSpec { name: "renamed".into(), layout: other, ..(*volume.spec()).clone() };
    let engine = client.engine.clone();
    let same = engine.volume(renamed, &client.keeper.auth(VOLUME));
    assert!(Arc::ptr_eq(&same, volume), "all users share one volume, so that writes have one order");
    assert_eq!(volume.spec().name, "renamed");
    assert_eq!(client.read(0, 4096).await.unwrap(), vec![0; 4096], "the chunks of its new tree");
}
