//! Rewrites member addresses in the log of a stopped member (`offline`).

use openraft::EntryPayload;
use rocksdb::WriteBatch;

use super::{LOG, LogStore};
use crate::{
    openraft_types::{Entry, Membership},
    record_codec,
    store_error::StoreError,
};

impl LogStore {
    /// The newest membership that the Raft log has, committed or not.
    pub(crate) fn last_membership(&self) -> Result<Option<Membership>, StoreError> {
        Ok(self.memberships()?.pop().map(|(_, membership)| membership))
    }

    /// Atomically and durably replaces each membership for which `change` returns a new one. Log ids and order are
    /// unchanged.
    pub fn readdress(&self, change: &dyn Fn(&Membership) -> Option<Membership>) -> Result<(), StoreError> {
        let mut batch = WriteBatch::default();
        let log = self.0.column(LOG);
        for (entry, membership) in self.memberships()? {
            if let Some(membership) = change(&membership) {
                let key = entry.log_id.index.to_be_bytes();
                let entry = Entry { payload: EntryPayload::Membership(membership), ..entry };
                batch.put_cf(&log, key, record_codec::seal(&key, &record_codec::entry_to_pb(&entry)));
            }
        }
        let failed = |error| StoreError::database("write", self.0.path.clone())(error);
        self.0.db.write(batch).map_err(failed)?;
        self.0.db.flush_wal(true).map_err(failed)
    }

    fn memberships(&self) -> Result<Vec<(Entry, Membership)>, StoreError> {
        let entries = self.0.entries(0, u64::MAX, usize::MAX)?.into_iter();
        let found = entries.filter_map(|entry| match &entry.payload {
            EntryPayload::Membership(membership) => Some((entry.clone(), membership.clone())),
            EntryPayload::Blank | EntryPayload::Normal(_) => None,
        });
        Ok(found.collect())
    }
}
