//! Concurrent IO under random faults: no operation runs twice, and no overwritten data returns.

use super::*;

/// The consistency violations found by one test run of concurrent IO under random faults.
#[derive(Debug, Default, PartialEq, Eq)]
struct Findings {
    executed_twice: usize,
    below_low_water: usize,
    stale_reads: usize,
}

/// Runs workers that write, abandon writes, read and compare, each on its own blocks, while faults are injected.
///
/// An abandoned write may or may not be executed, but never after a later write of the same block was acknowledged:
/// from then on reads return the later one.
async fn torture(seed: u64, faults: Faults, moves: bool) -> Findings {
    println!("PFLEX_SEED={seed}");
    let mut cluster = FakeCluster::start(2, seed).await;
    // Use a short request timeout, because the injected faults leave many requests unanswered.
    let client = Arc::new(client(&cluster, IoTimeouts { request_timeout: Duration::from_millis(300), ..timeouts() }));
    cluster.shared().faults = faults;
    let mut workers = tokio::task::JoinSet::new();
    for worker in 0..6 {
        workers.spawn(work(Arc::clone(&client), worker, ChaCha8Rng::seed_from_u64(seed ^ (worker << 32))));
    }
    let mut random = ChaCha8Rng::seed_from_u64(!seed);
    let mut stale_reads = 0;
    let mut ticks = tokio::time::interval(Duration::from_millis(30));
    loop {
        tokio::select! {
            joined = workers.join_next() => match joined {
                Some(found) => stale_reads += found.unwrap(),
                None => break,
            },
            _ = ticks.tick() => {
                if moves && random.random_range(0..3) == 0 {
                    let half = random.random_range(0..3);
                    let device = DeviceId(random.random_range(1..3));
                    // After a PG split, let the epoch of one half get ahead of the other's.
                    cluster.promote_some(device, |pg| half == 2 || pg.index.0 / PG_COUNT % 2 == half);
                }
                if moves && random.random_range(0..15) == 0 && cluster.shared().pg_count < 4 * PG_COUNT {
                    cluster.split_pgs();
                }
                if random.random_range(0..3) == 0 {
                    cluster.publish();
                    client.set_pg_count(cluster.shared().pg_count);
                }
                if moves && random.random_range(0..10) == 0 {
                    let device = DeviceId(random.random_range(1..3));
                    cluster.kill_device(device).await;
                    cluster.start_device(device).await;
                }
            }
        }
    }
    let shared = cluster.shared();
    println!("{} requests, {} sessions, {} PGs", shared.requests, shared.sessions, shared.pg_count);
    Findings { executed_twice: shared.twice.len(), below_low_water: shared.below_low_water.len(), stale_reads }
}

async fn work(client: Arc<Client>, worker: u64, mut random: ChaCha8Rng) -> usize {
    let mut stale = 0;
    for round in 0..60_u64 {
        // Each worker owns two blocks across a chunk boundary, so that a write of both has two parts.
        let offset = (worker + 1) * (1 << 20) * 2 - BLOCK;
        let value =
            |version: u64| (worker * 1000 + round * 10 + version).to_le_bytes().repeat((2 * BLOCK / 8) as usize);
        if random.random() {
            // Abandon the write by dropping it after a random delay.
            let timeout = Duration::from_micros(random.random_range(0..5_000));
            let _ = tokio::time::timeout(timeout, client.write(offset, value(1))).await;
        }
        client.write(offset, value(2)).await.unwrap();
        for _ in 0..random.random_range(1..4) {
            stale += usize::from(client.read(offset, 2 * BLOCK).await.unwrap() != value(2));
            tokio::time::sleep(Duration::from_millis(random.random_range(0..15))).await;
        }
    }
    stale
}

fn seed() -> u64 {
    pflex_proto::test_seed::seed_from_env().unwrap_or_else(|| rand::rng().random())
}

/// Whether a planted bug is detected. Detection depends on a real-time race, which a single run may miss.
async fn is_bug_detected(faults: fn() -> Faults, count: fn(Findings) -> usize) -> bool {
    for seed in 0..10 {
        if count(torture(seed, faults(), false).await) > 0 {
            return true;
        }
    }
    false
}

fn all_faults() -> Faults {
    Faults {
        break_before: 10,
        break_after: 10,
        hold: 150,
        mute: 4,
        refuse: 30,
        full: 5,
        unknown: 20,
        damage: 10,
        ..Faults::default()
    }
}

#[tokio::test]
async fn under_all_faults_nothing_runs_twice_and_no_old_write_comes_back() {
    assert_eq!(torture(seed(), all_faults(), true).await, Findings::default());
}

#[tokio::test]
async fn under_all_faults_on_several_threads_too() {
    let seed = seed();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let found = runtime.spawn(torture(seed, all_faults(), true)).await.unwrap();
    runtime.shutdown_background();
    assert_eq!(found, Findings::default());
}

#[tokio::test]
async fn planted_bug_an_sds_that_forgets_operation_ids_is_found() {
    let faults = || Faults { ignore_operation_ids: true, break_after: 100, ..all_faults() };
    assert!(is_bug_detected(faults, |found| found.executed_twice).await);
}

#[tokio::test]
async fn planted_bug_an_sds_that_executes_what_a_newer_session_fenced_is_found() {
    let faults = || Faults { ignore_fencing: true, hold: 400, break_before: 40, ..all_faults() };
    assert!(is_bug_detected(faults, |found| found.stale_reads).await);
}
