//! A copy-on-write table shared between map versions: a change copies only one of its 1,024 buckets.
//!
//! Rows are in buckets by their key, and buckets are shared between versions. What differs between two versions is
//! found by comparing buckets, so that following a change costs as much as the change. Rejected: a hash trie, which
//! needs a library or some hundred lines more, and is no faster at the half a million volumes that there may be.

use std::{fmt, sync::Arc};

use pflex_proto::ids::{DeviceId, DomainId, PgId, PoolId, SdcId, SdsId, VolumeId, VtreeId};

/// With 100,000 rows a bucket has a hundred, and the list of buckets is 8 KiB: copying either takes a microsecond.
const BUCKETS: usize = 1_024;

/// One hash bucket of a copy-on-write table: its rows in key order, or `None` if empty.
type Bucket<K, V> = Option<Arc<Vec<(K, V)>>>;

/// Rows by key, cheap to copy and to change after that. Rows should be small, or behind an `Arc`.
#[derive(Clone)]
pub struct Table<K, V> {
    /// The copy-on-write table's hash buckets: either none or exactly `BUCKETS`.
    buckets: Arc<Vec<Bucket<K, V>>>,
    len: usize,
}

/// A key of one of the cluster map's copy-on-write hash tables.
pub trait TableKey: Copy + Ord {
    /// Returns the number that selects the key's bucket. Consecutive keys give different numbers.
    fn number(self) -> u64;
}

macro_rules! numbered {
    ($($id:ty)*) => { $(impl TableKey for $id {
        fn number(self) -> u64 {
            self.get().into()
        }
    })* };
}
numbered!(DomainId PoolId SdsId DeviceId SdcId VolumeId VtreeId);

impl TableKey for PgId {
    fn number(self) -> u64 {
        // Offset each pool, or the PGs of small pools would all land in the first buckets.
        u64::from(self.pool.get()).wrapping_mul(389).wrapping_add(self.index.get().into())
    }
}

impl<K: TableKey, V: Clone> Table<K, V> {
    /// Looks up the row with this key in a table of the cluster map.
    pub fn get(&self, key: &K) -> Option<&V> {
        let bucket = self.bucket(*key)?;
        bucket.binary_search_by_key(key, |row| row.0).ok().map(|at| &bucket[at].1)
    }

    /// Whether this table of the cluster map has a row with this key.
    pub fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    /// Iterates over the rows of a table of the cluster map, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        crate::scan_probe::record(self.len);
        self.buckets.iter().flatten().flat_map(|bucket| bucket.iter()).map(|(key, value)| (key, value))
    }

    /// Iterates over the keys of a table of the cluster map, in no particular order.
    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    /// Iterates over the values of a table of the cluster map, in no particular order.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    /// Returns the number of rows in this table of the cluster map.
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Returns whether this table of the cluster map has no rows.
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Inserts or replaces a row in this table of the cluster map.
    pub fn insert(&mut self, key: K, value: V) {
        let bucket = Arc::make_mut(self.bucket_mut(key).get_or_insert_default());
        match bucket.binary_search_by_key(&key, |row| row.0) {
            Ok(at) => bucket[at].1 = value,
            Err(at) => {
                bucket.insert(at, (key, value));
                self.len += 1;
            }
        }
    }

    /// Removes the row with this key from this table of the cluster map.
    pub fn remove(&mut self, key: &K) {
        if !self.contains_key(key) {
            return;
        }
        let bucket = self.bucket_mut(*key);
        if let Some(rows) = bucket {
            Arc::make_mut(rows).retain(|row| row.0 != *key);
            if rows.is_empty() {
                *bucket = None;
            }
        }
        self.len -= 1;
    }

    /// Returns whether both tables share the same storage. Tables that do not may still be equal.
    pub fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.buckets, &other.buckets)
    }

    fn bucket(&self, key: K) -> Option<&Vec<(K, V)>> {
        self.buckets.get(bucket_index(key))?.as_deref()
    }

    fn bucket_mut(&mut self, key: K) -> &mut Bucket<K, V> {
        let buckets = Arc::make_mut(&mut self.buckets);
        if buckets.is_empty() {
            buckets.resize(BUCKETS, None);
        }
        &mut buckets[bucket_index(key)]
    }
}

impl<K: TableKey, V: Clone + PartialEq> Table<K, V> {
    /// The keys whose rows differ from `before`, an earlier version of this cluster map table, in no order.
    pub fn changed_since(&self, before: &Self) -> Vec<K> {
        if self.is_same(before) {
            return Vec::new();
        }
        let mut changed = Vec::new();
        for index in 0..BUCKETS {
            let at = |table: &Self| table.buckets.get(index).cloned().flatten();
            let now = at(self);
            let then = at(before);
            let same = match (&now, &then) {
                (Some(now), Some(then)) => Arc::ptr_eq(now, then),
                (None, None) => true,
                (Some(_), None) | (None, Some(_)) => false,
            };
            if same {
                continue;
            }
            let rows = |bucket: &Bucket<K, V>| bucket.iter().flat_map(|rows| rows.iter()).map(|row| row.0).collect();
            let now: Vec<K> = rows(&now);
            let then: Vec<K> = rows(&then);
            changed.extend(now.iter().filter(|key| self.get(key) != before.get(key)));
            changed.extend(then.iter().filter(|key| !self.contains_key(key)));
        }
        changed
    }
}

fn bucket_index(key: impl TableKey) -> usize {
    (key.number() % BUCKETS as u64) as usize
}

/// Panics if the key is missing, like the standard library's maps.
impl<K: TableKey, V: Clone> std::ops::Index<&K> for Table<K, V> {
    type Output = V;

    fn index(&self, key: &K) -> &V {
        self.get(key).expect("the indexed key is in the table")
    }
}

impl<K, V> Default for Table<K, V> {
    fn default() -> Self {
        Self { buckets: Arc::default(), len: 0 }
    }
}

impl<K: TableKey + fmt::Debug, V: Clone + fmt::Debug> fmt::Debug for Table<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    fn rows(table: &Table<VolumeId, u64>) -> BTreeMap<u64, u64> {
        table.iter().map(|(key, value)| (key.get(), *value)).collect()
    }

    /// Compares with a `BTreeMap` model: versions are independent, and their differences are found.
    #[test]
    fn versions_behave_like_independent_copies() {
        let seed = pflex_proto::test_seed::seed_from_env().unwrap_or_else(rand::random);
        println!("PFLEX_SEED={seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut versions: Vec<(Table<VolumeId, u64>, BTreeMap<u64, u64>)> = vec![Default::default()];
        for _ in 0..200 {
            let (mut table, mut plain) = versions[rng.random_range(0..versions.len())].clone();
            for _ in 0..rng.random_range(0..20) {
                // Keys that differ by 1,024 share a hash bucket of the table, so this tests collisions.
                let key = rng.random_range(0..40_u64) + 1_024 * rng.random_range(0..3);
                if rng.random_bool(0.6) {
                    let value = rng.random_range(0..4);
                    table.insert(VolumeId(key), value);
                    plain.insert(key, value);
                } else {
                    table.remove(&VolumeId(key));
                    plain.remove(&key);
                }
            }
            versions.push((table, plain));
            for (table, plain) in &versions {
                assert_eq!(
                    (rows(table), table.len(), table.is_empty()),
                    (plain.clone(), plain.len(), plain.is_empty())
                );
            }
            let pick = |rng: &mut StdRng| rng.random_range(0..versions.len());
            let (now, plain_now) = &versions[pick(&mut rng)];
            let (then, plain_then) = &versions[pick(&mut rng)];
            let mut changed: Vec<u64> = now.changed_since(then).into_iter().map(VolumeId::get).collect();
            changed.sort_unstable();
            let keys = plain_now.keys().chain(plain_then.keys()).collect::<std::collections::BTreeSet<_>>();
            let expected: Vec<u64> =
                keys.into_iter().filter(|key| plain_now.get(key) != plain_then.get(key)).copied().collect();
            assert_eq!(changed, expected);
        }
    }

    #[test]
    fn pgs_of_small_pools_are_spread_over_buckets() {
        let mut table = Table::default();
        for pool in 0..1_000 {
            for index in 0..8 {
                table.insert(PgId { pool: PoolId(pool), index: index.into() }, ());
            }
        }
        let fullest = table.buckets.iter().flatten().map(|bucket| bucket.len()).max().unwrap();
        assert!(fullest <= 16, "{fullest} of 8,000 rows are in one of {BUCKETS} buckets");
    }
}
