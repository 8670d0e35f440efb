//! An in-memory metadata store for simulation. A crash test decides which batches in flight survive.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use pflex_proto::ids::DeviceUuid;
use rand::{Rng, RngExt as _};

use crate::{
    error::MetaError,
    meta::{Batch, Committed, MetaStore, RowRead, RowResult, Table, toggled},
};

/// An in-memory metadata database for tests, which can control when its batches commit.
#[derive(Default)]
pub struct MemoryMeta {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    rows: BTreeMap<(Table, DeviceUuid, Vec<u8>), Vec<u8>>,
    manual: bool,
    queue: Vec<(DeviceUuid, Batch, Committed)>,
    manual_reads: bool,
    /// Asynchronous reads that have fetched their row but not delivered it.
    reads: Vec<(RowResult, RowRead)>,
    failing_reads: bool,
    chunk_reads: u64,
    commits: u64,
}

impl MemoryMeta {
    /// Creates an empty in-memory metadata database for tests.
    pub fn new() -> Arc<Self> {
        Arc::default()
    }

    /// Sets whether metadata batches are queued until [`Self::step`] instead of committing at once.
    pub fn set_manual(&self, manual: bool) {
        self.state().manual = manual;
    }

    /// Sets whether reads count as slow, and asynchronous ones wait for [`Self::step_read`].
    pub fn set_manual_reads(&self, manual: bool) {
        self.state().manual_reads = manual;
    }

    /// Delivers the oldest waiting read, with the row as it was when the read began; false if none waits.
    pub fn step_read(&self) -> bool {
        self.deliver_read(|_| 0)
    }

    /// Like [`Self::step_read`], for a random waiting read.
    pub fn step_any_read(&self, random: &mut impl Rng) -> bool {
        self.deliver_read(|waiting| random.random_range(0..waiting))
    }

    /// Sets whether reads of single rows fail.
    pub fn set_failing_reads(&self, failing: bool) {
        self.state().failing_reads = failing;
    }

    /// Returns how many chunk rows have been read, singly or in scans.
    pub fn chunk_reads(&self) -> u64 {
        self.state().chunk_reads
    }

    /// Returns how many batches have been submitted.
    pub fn commits(&self) -> u64 {
        self.state().commits
    }

    /// Returns the number of metadata batches waiting to be committed.
    pub fn queued(&self) -> usize {
        self.state().queue.len()
    }

    /// Commits the oldest waiting metadata batch; false if none waits.
    pub fn step(&self) -> bool {
        let mut state = self.state();
        if state.queue.is_empty() {
            return false;
        }
        let (device, batch, done) = state.queue.remove(0);
        state.write(device, batch);
        drop(state);
        done(Ok(()));
        true
    }

    /// Simulates a crash: returns a copy in which the first `survive` queued batches are committed, and discards the
    /// queue.
    pub fn crash(&self, survive: usize) -> Arc<Self> {
        let left = self.after_power_loss(survive);
        self.state().queue.clear();
        left
    }

    /// Returns the state after a power loss that the first `survive` queued batches survive. `self` is unchanged.
    pub fn after_power_loss(&self, survive: usize) -> Arc<Self> {
        let state = self.state();
        let mut left = State { rows: state.rows.clone(), ..State::default() };
        for (device, batch, _) in state.queue.iter().take(survive) {
            left.write(*device, batch.clone());
        }
        Arc::new(Self { state: Mutex::new(left) })
    }

    fn deliver_read(&self, choose: impl FnOnce(usize) -> usize) -> bool {
        let mut state = self.state();
        if state.reads.is_empty() {
            return false;
        }
        let chosen = choose(state.reads.len());
        let (row, done) = state.reads.remove(chosen);
        drop(state);
        done(row);
        true
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn write(&mut self, device: DeviceUuid, batch: Batch) {
        for (table, keys) in batch.deleted {
            self.rows.retain(|row, _| (row.0, row.1) != (table, device) || !keys.contains(&row.2));
        }
        let toggle = |(key, toggles): (Vec<u8>, Vec<u8>)| {
            let row = self.rows.get(&(Table::Index, device, key.clone()));
            (Table::Index, key, toggled(row.map(Vec::as_slice), toggles))
        };
        let toggled: Vec<_> = batch.toggles.into_iter().map(toggle).collect();
        for (table, key, value) in batch.rows.into_iter().chain(toggled) {
            match value {
                Some(value) => drop(self.rows.insert((table, device, key), value)),
                None => drop(self.rows.remove(&(table, device, key))),
            }
        }
    }
}

impl MetaStore for MemoryMeta {
    fn scan(
        &self,
        device: DeviceUuid,
        table: Table,
        prefix: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), MetaError> {
        let State { rows, chunk_reads, .. } = &mut *self.state();
        for ((of_table, of_device, key), value) in rows.range((table, device, prefix.to_vec())..) {
            if (*of_table, *of_device) != (table, device) || !key.starts_with(prefix) || !visit(key, value) {
                break;
            }
            *chunk_reads += u64::from(table == Table::Chunks);
        }
        Ok(())
    }

    fn get(&self, device: DeviceUuid, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, MetaError> {
        let mut state = self.state();
        if state.failing_reads {
            return Err(MetaError { message: "injected read error".into() });
        }
        state.chunk_reads += u64::from(table == Table::Chunks);
        Ok(state.rows.get(&(table, device, key.to_vec())).cloned())
    }

    fn get_async(&self, device: DeviceUuid, table: Table, key: Vec<u8>, done: RowRead) {
        let row = self.get(device, table, &key);
        if self.has_fast_reads() { done(row) } else { self.state().reads.push((row, done)) }
    }

    fn is_simulated(&self) -> bool {
        true
    }

    fn has_fast_reads(&self) -> bool {
        !self.state().manual_reads
    }

    fn commit(&self, device: DeviceUuid, batch: Batch, done: Committed) {
        let mut state = self.state();
        state.commits += 1;
        if state.manual {
            return state.queue.push((device, batch, done));
        }
        state.write(device, batch);
        drop(state);
        done(Ok(()));
    }
}
