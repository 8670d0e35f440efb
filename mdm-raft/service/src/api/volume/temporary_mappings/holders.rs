//! Tracks which running commands (holders) keep each temporary volume mapping alive. Soft state of one leader term, and
//! pure: time comes in as ticks.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use pflex_proto::ids::{SdcId, VolumeId};

/// The maximum number of holders tracked per mapping. Further ones count as unknown holders.
const MAX_HOLDERS: usize = 256;

pub(super) type MappingKey = (VolumeId, SdcId);

#[derive(Debug, Default)]
pub(in crate::api::volume) struct Holders(BTreeMap<MappingKey, Entry>);

#[derive(Debug)]
struct Entry {
    /// How long each holder has not renewed. `None` stands for unknown holders, such as those of the previous leader:
    /// they cannot release the mapping, only expire.
    idle: BTreeMap<Option<u64>, Duration>,
    renewed: Instant,
}

impl Holders {
    /// Starts to track a temporary volume mapping that this leader makes.
    pub(super) fn create(&mut self, key: MappingKey, holder: u64, now: Instant) {
        self.0.insert(key, Entry { idle: [(Some(holder), Duration::ZERO)].into(), renewed: now });
    }

    /// Tracks a temporary volume mapping that an earlier leader made, unless it is tracked already.
    pub(super) fn adopt(&mut self, key: MappingKey, now: Instant) {
        self.entry(key, now);
    }

    pub(super) fn renew(&mut self, key: MappingKey, holder: u64, now: Instant) {
        let entry = self.entry(key, now);
        let has_slot = entry.idle.len() < MAX_HOLDERS || entry.idle.contains_key(&Some(holder));
        entry.idle.insert(has_slot.then_some(holder), Duration::ZERO);
        entry.renewed = now;
    }

    pub(super) fn release(&mut self, key: MappingKey, holder: u64) {
        if let Some(entry) = self.0.get_mut(&key) {
            entry.idle.remove(&Some(holder));
        }
    }

    /// Ages the last renewal of each holder of a temporary mapping by `elapsed`, drops the holders that reach
    /// `timeout`, and returns the mappings without a holder.
    pub(super) fn tick(&mut self, elapsed: Duration, timeout: Duration) -> Vec<MappingKey> {
        for entry in self.0.values_mut() {
            entry.idle.values_mut().for_each(|idle| *idle += elapsed);
            entry.idle.retain(|_, idle| *idle < timeout);
        }
        self.0.keys().copied().filter(|key| self.is_abandoned(*key)).collect()
    }

    pub(super) fn is_abandoned(&self, key: MappingKey) -> bool {
        self.0.get(&key).is_some_and(|entry| entry.idle.is_empty())
    }

    pub(super) fn last_renewal(&self, key: MappingKey) -> Option<Instant> {
        self.0.get(&key).map(|entry| entry.renewed)
    }

    pub(super) fn forget(&mut self, key: MappingKey) {
        self.0.remove(&key);
    }

    fn entry(&mut self, key: MappingKey, now: Instant) -> &mut Entry {
        self.0.entry(key).or_insert_with(|| Entry { idle: [(None, Duration::ZERO)].into(), renewed: now })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: MappingKey = (VolumeId(1), SdcId(2));
    const HALF: Duration = Duration::from_secs(15);
    const TIMEOUT: Duration = Duration::from_secs(30);

    #[test]
    fn a_mapping_lasts_until_its_last_holder_releases_it_or_expires() {
        let mut holders = Holders::default();
        let now = Instant::now();
        holders.create(KEY, 7, now);
        holders.renew(KEY, 8, now);
        holders.release(KEY, 7);
        for _ in 0..5 {
            assert_eq!(holders.tick(HALF, TIMEOUT), []);
            holders.renew(KEY, 8, now);
        }
        assert_eq!(holders.tick(TIMEOUT, TIMEOUT), [KEY]);
        holders.create(KEY, 9, now);
        holders.release(KEY, 9);
        assert!(holders.is_abandoned(KEY));
    }

    #[test]
    fn a_new_leader_waits_one_timeout_for_holders_that_it_does_not_know() {
        let mut holders = Holders::default();
        let now = Instant::now();
        holders.renew(KEY, 7, now);
        holders.adopt(KEY, now);
        holders.release(KEY, 7);
        assert_eq!(holders.tick(HALF, TIMEOUT), []);
        assert_eq!(holders.tick(HALF, TIMEOUT), [KEY]);
    }
}
