use std::time::Instant;

use rusqlite_migration::{M, Migrations};

use super::*;
use crate::{metric_downsampling::Metric, object_history::MAX_OBJECTS};

/// A time at which an interval of every tier starts.
const START_S: u64 = 20_000 * 86_400;
const DAY_S: u64 = 86_400;
/// The documented bounds: intervals of all tiers together, and the file's size with 10,000 volumes.
const MAX_INTERVALS: u64 = 455;
const MAX_FILE_BYTES: u64 = 250_000_000;

fn volumes(ids: std::ops::Range<u64>) -> Vec<(Object, Values)> {
    ids.map(|id| (Object::Volume(id), Values([id as f32 + 0.5; 8]))).collect()
}

async fn used(store: &Store, object: Object, now_s: u64, range_s: u64) -> Vec<(u64, f64)> {
    let samples = store.history(object, now_s, range_s).await.unwrap().samples;
    samples.iter().map(|sample| (sample.at_s, sample.values.get(Metric::UsedBytes).unwrap())).collect()
}

async fn number(store: &Store, sql: &'static str) -> u64 {
    unsigned(store.run(move |connection| connection.query_row(sql, [], |row| row.get(0))).await.unwrap())
}

async fn intervals(store: &Store) -> u64 {
    number(store, "SELECT count(*) FROM (SELECT DISTINCT span_s, at_s FROM object_samples)").await
}

#[tokio::test]
async fn each_object_has_its_own_history_which_survives_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let objects = [Object::Pool(1), Object::Server(1), Object::Device(1), Object::Client(1), Object::Volume(1)];
    let store = Store::open(dir.path()).unwrap();
    for round in 0..8_u8 {
        let values = objects.into_iter().zip(0..).map(|(it, n)| (it, Values([f32::from(round + 10 * n); 8])));
        store.put_object_samples(START_S + u64::from(round) * 10, values.collect()).await.unwrap();
    }
    drop(store);
    let store = Store::open(dir.path()).unwrap();
    let now_s = START_S + 75;
    for (object, base) in objects.into_iter().zip([0.0, 10.0, 20.0, 30.0, 40.0]) {
        assert_eq!(used(&store, object, now_s, 900).await.len(), 8);
        assert_eq!(used(&store, object, now_s, 3_600).await, [(START_S, base + 2.5), (START_S + 60, base + 6.5)]);
    }
    assert_eq!(used(&store, Object::Volume(1 + SHARDS), now_s, 900).await, []);
    assert_eq!(used(&store, Object::Pool(1), now_s, u64::MAX).await, [(START_S, 4.5)], "the interval in progress");

    let later_s = START_S + 3 * DAY_S;
    store.put_object_samples(later_s, Vec::new()).await.unwrap();
    assert_eq!(used(&store, Object::Pool(1), later_s, DAY_S).await, []);
    assert_eq!(used(&store, Object::Pool(1), later_s, 7 * DAY_S).await, [(START_S, 4.5)], "downsampled before expiry");
}

#[tokio::test]
async fn the_number_of_intervals_is_bounded_also_when_the_clock_is_set_back() {
    let store = Store::in_memory();
    let end_s = START_S + 32 * DAY_S;
    let days = (START_S..end_s - 2 * DAY_S).step_by(7_200);
    let hours = (end_s - 2 * DAY_S..end_s - 7_200).step_by(900);
    for now_s in days.chain(hours).chain((end_s - 7_200..=end_s).step_by(10)) {
        store.put_object_samples(now_s, volumes(1..2)).await.unwrap();
    }
    assert!((MAX_INTERVALS - 5..=MAX_INTERVALS).contains(&intervals(&store).await));
    store.put_object_samples(end_s - DAY_S, volumes(1..2)).await.unwrap();
    assert_eq!(number(&store, "SELECT max(at_s) FROM object_samples").await, end_s - DAY_S);
}

#[tokio::test]
async fn no_interval_exceeds_the_object_limit_when_volumes_come_and_go() {
    let store = Store::in_memory();
    for (now_s, ids) in [(START_S, 0..20_000), (START_S + 10, 20_000..40_000), (START_S + 60, 0..1)] {
        store.put_object_samples(now_s, volumes(ids)).await.unwrap();
    }
    assert_eq!(intervals(&store).await, 4);
    let sql = "SELECT max(n) FROM (SELECT sum(length(entries)) AS n FROM object_samples GROUP BY span_s, at_s)";
    assert_eq!(number(&store, sql).await, (MAX_OBJECTS * ENTRY_BYTES) as u64);
}

/// Prints the cost of a write round and of a read; the first round completes an interval of every tier.
#[tokio::test]
async fn a_month_of_ten_thousand_busy_volumes_fits_the_documented_size() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    store.put_object_samples(0, volumes(0..10_000)).await.unwrap();
    for (index, tier) in OBJECT_TIERS.into_iter().enumerate() {
        let end_s = if index == 0 { START_S } else { START_S - tier.span_s };
        for at_s in (START_S - tier.retention_s - tier.span_s..end_s).step_by(tier.span_s as usize) {
            let sql = "INSERT INTO object_samples SELECT ?, ?, shard, entries FROM object_samples
                       WHERE span_s = 10 AND at_s = 0";
            store.run(move |connection| connection.execute(sql, [tier.span_s, at_s].map(signed))).await.unwrap();
        }
    }
    for now_s in (START_S..=START_S + 60).step_by(10) {
        let objects = volumes(0..10_000);
        let began = Instant::now();
        store.put_object_samples(now_s, objects).await.unwrap();
        println!("the round at {} s took {:.1?}", now_s - START_S, began.elapsed());
    }
    let began = Instant::now();
    assert_eq!(used(&store, Object::Volume(9_999), START_S + 60, 30 * DAY_S).await.len(), 120);
    println!("reading a month took {:.1?}", began.elapsed());
    assert!(intervals(&store).await >= MAX_INTERVALS - 10);
    let bytes = number(&store, "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size").await;
    println!("the file has {bytes} bytes");
    assert!(bytes <= MAX_FILE_BYTES, "{bytes}");
}

#[tokio::test]
async fn the_file_of_release_0_3_0_keeps_its_data_and_still_opens_in_that_release() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("mgmt.db");
    let sample = include_str!("release_0_3_0.sql");
    Connection::open(&path).unwrap().execute_batch(sample).unwrap();
    let store = Store::open(dir.path()).unwrap();
    store.put_object_samples(6_000, volumes(1..2)).await.unwrap();
    assert_eq!(used(&store, Object::Volume(1), 6_005, 900).await, [(6_000, 1.5)]);
    assert_eq!(used(&store, Object::Cluster, 6_005, 900).await, [(6_000, 4_096.0)]);
    assert_eq!(store.setting("webhook").await.unwrap().as_deref(), Some("kept"));
    assert_eq!(store.open_alerts().await.unwrap().0[0].acknowledged, Some(("alice".to_owned(), 2_000)));
    drop(store);
    // That release has one migration, and refuses a file of a higher version.
    Migrations::new(vec![M::up(sample)]).to_latest(&mut Connection::open(&path).unwrap()).unwrap();
}

#[test]
fn entries_have_a_fixed_layout_and_damaged_ones_are_skipped() {
    let entry = [key(Object::Device(258)).as_slice(), [1.0_f32.to_le_bytes(); 8].as_flattened()].concat();
    assert_eq!(entry[..13], [3, 2, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0x80, 0x3f]);
    assert_eq!(decode(&entry).map(|(object, values)| (object, values.0)), Some((Object::Device(258), [1.0; 8])));
    assert!(decode(&entry[..ENTRY_BYTES - 1]).is_none() && decode(&[9; ENTRY_BYTES]).is_none());
}
