//! Offline access to a stopped member's store: lists the members and changes their addresses.
//!
//! If all hosts move to another network, the members cannot reach each other at the addresses in the membership, and
//! without a leader the membership cannot be changed. So the addresses are replaced in each member's files, wherever a
//! membership is stored: in the log, the applied state and the snapshot.
//!
//! This is safe for the quorum: voter sets, ids, store uuids, terms, indexes and votes are unchanged. A wrong address
//! can lose a vote but never gain one, because each request names its target store (safety rule S18). Each of the three
//! is updated atomically, and after a crash between them the same command completes the change.

use std::{collections::BTreeMap, path::Path};

use pflex_proto::ids::{ClusterId, MdmId};

use super::{
    fatal::FatalHook,
    log_store::LogStore,
    openraft_types::{MemberRecord, Membership},
    state_store::StateStore,
    store_error::StoreError,
    store_identity,
};

/// The store of a stopped MDM, opened to change addresses. Holds the locks that a running MDM would.
pub struct OfflineStore {
    log: LogStore,
    state: StateStore,
}

impl OfflineStore {
    /// Opens the store in `dir`.
    ///
    /// # Errors
    /// When the member is running, or the store is missing, damaged or belongs to another MDM.
    pub fn open(dir: &Path, cluster: ClusterId, node: MdmId) -> Result<Self, StoreError> {
        let identity = store_identity::check(dir, cluster, node)?;
        // Open the Raft log first: its lock ensures that no other process has the state open.
        let log = LogStore::open(dir, identity, FatalHook::default())?;
        let state = StateStore::open(dir, identity, FatalHook::default())?;
        Ok(Self { log, state })
    }

    /// Returns the membership that this MDM would start with, which is empty if it never joined a Raft group.
    ///
    /// # Errors
    /// When the log cannot be read.
    pub fn members(&self) -> Result<BTreeMap<MdmId, MemberRecord>, StoreError> {
        let newest = self.log.last_membership()?;
        let membership = newest.unwrap_or_else(|| self.state.membership().clone());
        Ok(membership.nodes().map(|(id, node)| (*id, node.clone())).collect())
    }

    /// Sets the addresses of `members`. Entries with an unknown id or a different store uuid are ignored.
    ///
    /// # Errors
    /// When the store cannot be written. Repeating the call completes the change.
    pub fn readdress(&mut self, members: &BTreeMap<MdmId, MemberRecord>) -> Result<(), StoreError> {
        let change = |membership: &Membership| readdressed(membership, members);
        self.state.readdress(&change)?;
        // Update the Raft log last, so that `Self::members` returns the old addresses until the change is complete.
        self.log.readdress(&change)
    }

    /// Simulates a crash in an offline MDM address change, between updating the state and the Raft log.
    #[cfg(test)]
    pub(super) fn readdress_state_only(&mut self, members: &BTreeMap<MdmId, MemberRecord>) -> Result<(), StoreError> {
        self.state.readdress(&|membership| readdressed(membership, members))
    }
}

/// Returns the Raft `membership` with the MDMs' new addresses, or `None` if nothing changes.
fn readdressed(membership: &Membership, members: &BTreeMap<MdmId, MemberRecord>) -> Option<Membership> {
    let mut changed = false;
    let nodes: BTreeMap<MdmId, MemberRecord> = membership
        .nodes()
        .map(|(id, node)| {
            let new = members.get(id).filter(|new| new.store == node.store && *new != node);
            changed |= new.is_some();
            (*id, new.unwrap_or(node).clone())
        })
        .collect();
    let made = || Membership::new(membership.get_joint_config().clone(), nodes);
    changed.then(|| made().expect("the same ids as before"))
}
