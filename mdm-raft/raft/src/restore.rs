//! Creates a store from a backup: the only member of a restored Raft group.
//!
//! Its log is empty and starts after the restored state, at a term and index far above any that the old Raft group can
//! have reached. So an old entry or leader's stamp never appears newer than a current one. As for any new store, a
//! crash before the last write of `STORE` leaves a directory that does not start.

use std::{collections::BTreeMap, path::Path};

use openraft::{Membership as RaftMembership, vote::RaftLeaderId as _};
use pflex_mdm_core::state::State;
use pflex_proto::ids::{LogTime, Revision};

use super::{
    durable_fs,
    log_store::LogStore,
    openraft_types::{LeaderId, LogId, MemberRecord, StoredMembership, Vote},
    snapshot::{self, SnapshotStore},
    state_store::{AppliedPosition, StateStore},
    store_error::StoreError,
    store_identity::{self, Phase, StoreIdentity},
};

/// The Raft log id, metadata revision and cluster clock at which an MDM restored from a backup starts.
#[derive(Clone, Copy, Debug)]
pub(super) struct InitialPosition {
    pub(super) last: LogId,
    pub(super) revision: Revision,
    pub(super) log_time: LogTime,
}

pub(super) fn make_store(
    dir: &Path,
    identity: StoreIdentity,
    node: MemberRecord,
    state: &State,
    initial: InitialPosition,
) -> Result<(), StoreError> {
    let InitialPosition { last, revision, log_time } = initial;
    durable_fs::make_dir(dir).map_err(StoreError::io("create", dir))?;
    durable_fs::make_private(dir);
    store_identity::write(dir, identity, Phase::Creating)?;
    // Store an uncommitted vote for itself in the initial term, so that the first election uses a later term.
    let vote = Vote { leader_id: LeaderId::new(last.leader_id.term, identity.node), committed: false };
    LogStore::create_after(dir, identity, last, vote)?;
    let members = BTreeMap::from([(identity.node, node)]);
    let membership = RaftMembership::new(vec![members.keys().copied().collect()], members)
        .map_err(|error| StoreError::Damaged { path: dir.into(), what: error.to_string() })?;
    let membership = StoredMembership::new(Some(last), membership);
    let layered = state.snapshots().has_layers();
    let position =
        AppliedPosition { last_applied: Some(last), revision, map_revision: revision, log_time, membership, layered };
    let database = StateStore::create_with(dir, identity, state, &position)?;
    // The Raft log does not contain the metadata restored from a backup, so new MDMs need a Raft snapshot.
    let snapshots = SnapshotStore::open(dir, identity.cluster)?;
    snapshot::build_now(&snapshots, &|to: &Path| database.checkpoint(to))?;
    drop(database);
    store_identity::write(dir, identity, Phase::Ready)
}
