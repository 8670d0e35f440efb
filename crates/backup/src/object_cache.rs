//! A bounded cache of immutable records, which makes repeated listings and garbage collections cheap.

use std::collections::HashMap;

use bytes::Bytes;

/// Holds the summaries and manifests of some ten thousand backups.
const MAX_BYTES: usize = 64 << 20;

/// Decrypted records by object key.
#[derive(Default)]
pub(crate) struct ObjectCache {
    records: HashMap<String, Bytes>,
    bytes: usize,
}

impl ObjectCache {
    pub(crate) fn get(&self, key: &str) -> Option<Bytes> {
        self.records.get(key).cloned()
    }

    pub(crate) fn insert(&mut self, key: &str, record: Bytes) {
        self.remove(key);
        self.bytes += key.len() + record.len();
        self.records.insert(key.to_owned(), record);
        // Eviction is in hash order: the callers scan all records, and LRU would then miss on every one.
        while self.bytes > MAX_BYTES {
            let victim = self.records.keys().next().expect("the bytes belong to records").clone();
            self.remove(&victim);
        }
    }

    pub(crate) fn remove(&mut self, key: &str) {
        if let Some(record) = self.records.remove(key) {
            self.bytes -= key.len() + record.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_stays_within_its_bound() {
        let mut cache = ObjectCache::default();
        let record = Bytes::from(vec![0; 1 << 20]);
        for number in 0..200 {
            cache.insert(&(number % 100).to_string(), record.clone());
        }
        assert_eq!(cache.records.len(), 63);
    }
}
