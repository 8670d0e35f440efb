//! Wrappers of a metadata database that stand in for an older build, and for a power loss between two batches.

use std::sync::{Arc, Mutex};

use pflex_proto::ids::DeviceUuid;

use crate::{Batch, Committed, MetaError, MetaStore, RowRead, Table};

/// A metadata database with one of two faults.
pub(crate) struct FilteredMeta {
    inner: Arc<dyn MetaStore>,
    hides_index: bool,
    commits_left: Mutex<usize>,
    /// The first batch that was refused.
    pub(crate) interrupted: Mutex<Option<Batch>>,
}

impl FilteredMeta {
    /// Makes a store use `inner` as release 0.3.0 does: it neither sees nor changes [`Table::Index`].
    pub(crate) fn of_older_build(inner: Arc<dyn MetaStore>) -> Arc<Self> {
        Arc::new(Self { inner, hides_index: true, commits_left: usize::MAX.into(), interrupted: None.into() })
    }

    /// Commits `batches` batches to `inner`, and fails all later ones.
    pub(crate) fn failing_after(batches: usize, inner: Arc<dyn MetaStore>) -> Arc<Self> {
        Arc::new(Self { inner, hides_index: false, commits_left: batches.into(), interrupted: None.into() })
    }

    fn hides(&self, table: Table) -> bool {
        self.hides_index && table == Table::Index
    }
}

impl MetaStore for FilteredMeta {
    fn scan(
        &self,
        device: DeviceUuid,
        table: Table,
        prefix: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), MetaError> {
        if self.hides(table) { Ok(()) } else { self.inner.scan(device, table, prefix, visit) }
    }

    fn get(&self, device: DeviceUuid, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, MetaError> {
        if self.hides(table) { Ok(None) } else { self.inner.get(device, table, key) }
    }

    fn get_async(&self, device: DeviceUuid, table: Table, key: Vec<u8>, done: RowRead) {
        self.inner.get_async(device, table, key, done);
    }

    fn has_fast_reads(&self) -> bool {
        self.inner.has_fast_reads()
    }

    fn commit(&self, device: DeviceUuid, mut batch: Batch, done: Committed) {
        let mut left = self.commits_left.lock().unwrap();
        if *left == 0 {
            self.interrupted.lock().unwrap().get_or_insert(batch);
            return done(Err(MetaError { message: "injected power loss".into() }));
        }
        *left -= 1;
        batch.deleted.retain(|(table, _)| !self.hides(*table));
        batch.rows.retain(|(table, ..)| !self.hides(*table));
        batch.toggles.retain(|_| !self.hides_index);
        self.inner.commit(device, batch, done);
    }
}
