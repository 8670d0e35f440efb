//! Stores the metric history of volumes, pools, servers, devices and clients.
//!
//! Rows are ordered by time, not by object: a row has one interval's entries of all objects in one of [`SHARDS`]
//! shards. So a round of 10,000 volumes appends 64 rows instead of dirtying 10,000 pages, and deleted objects expire
//! with their intervals. The table's size is bounded by the intervals of all tiers times `MAX_OBJECTS` entries.
//!
//! An entry is the object's kind (1 byte), its id (8) and its [`Values`] (8 × `f32`), little-endian. Another layout
//! needs another table.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use rusqlite::{Connection, params};

use super::{Store, StoreError, metric_samples::points, signed, unsigned};
use crate::{
    metric_downsampling::{TIERS, Tier},
    object_history::{History, Mean, OBJECT_METRICS, OBJECT_TIERS, Object, Sample, Values, average, limit_objects},
};

/// Rows per interval. Reading one object's history reads one shard.
const SHARDS: u64 = 64;
const KEY_BYTES: usize = 9;
const ENTRY_BYTES: usize = KEY_BYTES + 4 * OBJECT_METRICS.len();
/// The cluster's own history is finer than that of objects, and is downsampled to this many points for a chart.
const MAX_CLUSTER_POINTS: u64 = 180;

impl Store {
    /// Stores one round of measurements, downsamples completed intervals, and deletes expired ones.
    pub(crate) async fn put_object_samples(
        &self,
        now_s: u64,
        objects: Vec<(Object, Values)>,
    ) -> Result<(), StoreError> {
        self.run(move |connection| {
            let transaction = connection.transaction()?;
            for tier in OBJECT_TIERS {
                // After the clock was set back, intervals in the future would neither expire nor let others complete.
                let sql = "DELETE FROM object_samples WHERE span_s = ? AND at_s >= ?";
                let current_s = now_s / tier.span_s * tier.span_s;
                transaction.prepare_cached(sql)?.execute([signed(tier.span_s), signed(current_s)])?;
            }
            for pair in OBJECT_TIERS.windows(2) {
                coarsen(&transaction, pair[0], pair[1], now_s)?;
            }
            for tier in OBJECT_TIERS {
                let sql = "DELETE FROM object_samples WHERE span_s = ? AND at_s < ?";
                let oldest_s = now_s.saturating_sub(tier.retention_s);
                transaction.prepare_cached(sql)?.execute([signed(tier.span_s), signed(oldest_s)])?;
            }
            put(&transaction, OBJECT_TIERS[0], now_s, objects)?;
            transaction.commit()
        })
        .await
    }

    /// Returns an object's history of the last `range_s` seconds, including the interval in progress.
    pub(crate) async fn history(&self, object: Object, now_s: u64, range_s: u64) -> Result<History, StoreError> {
        let is_cluster = object == Object::Cluster;
        let tiers: &[Tier] = if is_cluster { &TIERS } else { &OBJECT_TIERS };
        let index = tiers.iter().position(|tier| tier.retention_s >= range_s).unwrap_or(tiers.len() - 1);
        let tier = tiers[index];
        let range_s = range_s.min(tiers[index].retention_s);
        let shortest_s = if is_cluster { range_s / MAX_CLUSTER_POINTS } else { 0 };
        let span_s = shortest_s.max(1).next_multiple_of(tier.span_s);
        let since_s = now_s.saturating_sub(range_s).next_multiple_of(span_s);
        self.run(move |connection| {
            let samples = up_to_now(connection, object, &tiers[..=index], since_s)?;
            Ok(History { span_s, samples: average(&samples, span_s) })
        })
        .await
    }
}

/// Reads the last of `tiers`, and computes the intervals that it does not have yet from the finer ones.
fn up_to_now(connection: &Connection, object: Object, tiers: &[Tier], since_s: u64) -> rusqlite::Result<Vec<Sample>> {
    let Some((tier, finer)) = tiers.split_last() else { return Ok(Vec::new()) };
    let mut samples = if object == Object::Cluster {
        cluster_samples(connection, *tier, since_s)?
    } else {
        object_samples(connection, object, *tier, since_s)?
    };
    let rest_s = samples.last().map_or(since_s, |last| last.at_s + tier.span_s);
    samples.extend(average(&up_to_now(connection, object, finer, rest_s)?, tier.span_s));
    Ok(samples)
}

fn cluster_samples(connection: &Connection, tier: Tier, since_s: u64) -> rusqlite::Result<Vec<Sample>> {
    let mut by_time = BTreeMap::new();
    for metric in OBJECT_METRICS {
        for point in points(connection, tier, metric, since_s..u64::MAX)? {
            let values = by_time.entry(point.at_s).or_insert(Values::UNKNOWN);
            *values = values.with(metric, Some(point.mean));
        }
    }
    Ok(by_time.into_iter().map(|(at_s, values)| Sample { at_s, values }).collect())
}

fn object_samples(connection: &Connection, object: Object, tier: Tier, since_s: u64) -> rusqlite::Result<Vec<Sample>> {
    let sql = "SELECT at_s, entries FROM object_samples WHERE span_s = ? AND at_s >= ? AND shard = ? ORDER BY at_s";
    let mut statement = connection.prepare_cached(sql)?;
    let mut rows = statement.query([signed(tier.span_s), signed(since_s), shard(object)])?;
    let key = key(object);
    let mut samples = Vec::new();
    while let Some(row) = rows.next()? {
        let entries: Vec<u8> = row.get(1)?;
        if let Some((_, values)) = entries.chunks(ENTRY_BYTES).find(|entry| entry.starts_with(&key)).and_then(decode) {
            samples.push(Sample { at_s: unsigned(row.get(0)?), values });
        }
    }
    Ok(samples)
}

/// Computes the missing coarse intervals that are complete, including those that ended while the console was down.
fn coarsen(connection: &Connection, fine: Tier, coarse: Tier, now_s: u64) -> rusqlite::Result<()> {
    let sql = "SELECT max(at_s) FROM object_samples WHERE span_s = ?";
    let last: Option<i64> = connection.prepare_cached(sql)?.query_row([signed(coarse.span_s)], |row| row.get(0))?;
    let from_s = last.map_or(0, |last| unsigned(last) + coarse.span_s);
    let until_s = now_s / coarse.span_s * coarse.span_s;
    let sql = "SELECT at_s, entries FROM object_samples WHERE span_s = ? AND at_s >= ? AND at_s < ?";
    let mut statement = connection.prepare_cached(sql)?;
    let mut rows = statement.query([fine.span_s, from_s, until_s].map(signed))?;
    let mut intervals: BTreeMap<u64, BTreeMap<Object, Mean>> = BTreeMap::new();
    while let Some(row) = rows.next()? {
        let means = intervals.entry(unsigned(row.get(0)?) / coarse.span_s * coarse.span_s).or_default();
        for (object, values) in row.get::<_, Vec<u8>>(1)?.chunks(ENTRY_BYTES).filter_map(decode) {
            means.entry(object).or_default().add(&values);
        }
    }
    intervals.into_iter().try_for_each(|(at_s, means)| {
        put(connection, coarse, at_s, means.into_iter().map(|(object, mean)| (object, mean.values())).collect())
    })
}

fn put(connection: &Connection, tier: Tier, at_s: u64, mut objects: Vec<(Object, Values)>) -> rusqlite::Result<()> {
    limit_objects(&mut objects);
    let mut shards: BTreeMap<i64, Vec<u8>> = BTreeMap::new();
    for (object, values) in objects {
        let entries = shards.entry(shard(object)).or_default();
        entries.extend_from_slice(&key(object));
        entries.extend_from_slice(values.0.map(f32::to_le_bytes).as_flattened());
    }
    let sql = "INSERT OR REPLACE INTO object_samples (span_s, at_s, shard, entries) VALUES (?, ?, ?, ?)";
    let mut statement = connection.prepare_cached(sql)?;
    let span_s = signed(tier.span_s);
    let at_s = signed(at_s / tier.span_s * tier.span_s);
    shards.iter().try_for_each(|(shard, entries)| statement.execute(params![span_s, at_s, shard, entries]).map(drop))
}

/// Returns an object's stored kind, which must never change, and its id.
fn kind_and_id(object: Object) -> (u8, u64) {
    match object {
        Object::Cluster => (0, 0),
        Object::Pool(id) => (1, id.into()),
        Object::Server(id) => (2, id.into()),
        Object::Device(id) => (3, id.into()),
        Object::Client(id) => (4, id.into()),
        Object::Volume(id) => (5, id),
    }
}

fn shard(object: Object) -> i64 {
    signed(kind_and_id(object).1 % SHARDS)
}

fn key(object: Object) -> [u8; KEY_BYTES] {
    let (kind, id) = kind_and_id(object);
    let mut key = [kind; KEY_BYTES];
    key[1..].copy_from_slice(&id.to_le_bytes());
    key
}

/// Decodes an entry; `None` if it is truncated or of an unknown kind.
fn decode(entry: &[u8]) -> Option<(Object, Values)> {
    let (kind, rest) = entry.split_first()?;
    let (id, mut rest) = rest.split_first_chunk()?;
    let id = u64::from_le_bytes(*id);
    let object = match kind {
        1 => Object::Pool(id.try_into().ok()?),
        2 => Object::Server(id.try_into().ok()?),
        3 => Object::Device(id.try_into().ok()?),
        4 => Object::Client(id.try_into().ok()?),
        5 => Object::Volume(id),
        _ => return None,
    };
    let mut values = Values::UNKNOWN;
    for value in &mut values.0 {
        let (bytes, next) = rest.split_first_chunk()?;
        *value = f32::from_le_bytes(*bytes);
        rest = next;
    }
    Some((object, values))
}
