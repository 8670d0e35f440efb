//! Applying Raft log entries to the cluster metadata, and installing a Raft snapshot.

use std::{
    any::Any,
    fs, io,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    sync::Arc,
    time::Instant,
};

use futures::{Stream, StreamExt as _};
use openraft::{
    EntryPayload,
    storage::{ApplyResponder, EntryResponder, RaftStateMachine},
};
use pflex_common::clock::MonotonicTime;
use pflex_mdm_core::state::{RowChange, State};
use pflex_proto::ids::Revision;

use super::{AppliedPosition, Committed, StateDatabase, StateStore, current};
use crate::{
    DiskSpace, durable_fs,
    openraft_types::{Entry, LogId, Reply, SnapshotMeta, StoredMembership, TypeConfig},
    snapshot::{self, SnapshotBuilder, SnapshotHandle},
    store_error::StoreError,
};

/// The maximum number of Raft log entries applied under one write lock, which bounds readers' waits.
const BATCH_ENTRIES: usize = 256;
/// Larger batches of Raft log entries could delay heartbeats, so they are applied with `block_in_place`.
const LONG_BATCH: usize = 32;

type Responder = Option<ApplyResponder<TypeConfig>>;
type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotHandle>;

impl RaftStateMachine<TypeConfig> for StateStore {
    type SnapshotData = SnapshotHandle;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.position.last_applied, self.position.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + Send,
    {
        // All entries come from one read of the Raft log, so waiting for a full batch does not delay the first.
        let mut batches = entries.chunks(BATCH_ENTRIES);
        while let Some(batch) = batches.next().await {
            let batch: Vec<EntryResponder<TypeConfig>> = batch.into_iter().collect::<Result<_, _>>()?;
            if batch.len() > LONG_BATCH {
                run_blocking(|| self.apply_batch(batch))?;
            } else {
                self.apply_batch(batch)?;
            }
        }
        Ok(())
    }

    /// Defers a snapshot that would not fit on disk, because a failed snapshot stops the process. openraft retries
    /// later.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder> {
        if !force && DiskSpace::measure(&self.dir).is_ok_and(|space| !space.fits_snapshot()) {
            tracing::debug!("postponing the Raft snapshot: the file system has too little free space");
            return None;
        }
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let database = self.database.clone();
        let copy = move |to: &Path| database.checkpoint(to);
        SnapshotBuilder::new(self.snapshots.clone(), Arc::new(copy), self.fatal.clone())
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, handle: SnapshotHandle) -> Result<(), io::Error> {
        let started = Instant::now();
        run_blocking(|| self.install(meta, &handle)).inspect_err(|error| {
            // The old state is intact, but openraft has already dropped log entries for the new one. Only a restart
            // recovers.
            self.fatal.fail("cannot install a Raft snapshot", error);
        })?;
        tracing::info!(last_log = ?meta.last_log_id, took = ?started.elapsed(), "installed a Raft snapshot");
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        Ok(self.snapshots.current().map(|handle| Snapshot { meta: handle.meta(), snapshot: handle }))
    }
}

/// The results of applying one batch of Raft log entries.
#[derive(Default)]
struct Effects {
    rows: Vec<RowChange>,
    replies: Vec<(Responder, Reply)>,
    committed: Vec<Committed>,
}

impl StateStore {
    fn apply_batch(&mut self, batch: Vec<EntryResponder<TypeConfig>>) -> io::Result<()> {
        let began = Instant::now();
        let position = &mut self.position;
        let shared = &self.shared;
        let effects = || {
            shared.apply(|state, revision| {
                let mut effects = Effects::default();
                for (entry, responder) in batch {
                    apply_entry(state, position, entry, responder, &mut effects);
                }
                *revision = position.revision;
                position.layered = state.snapshots().has_layers();
                effects
            })
        };
        // The state machine panics rather than diverge (a command of a newer version, a broken invariant). A panic
        // would only kill openraft's worker, so stop the whole process.
        let effects = catch_unwind(AssertUnwindSafe(effects)).inspect_err(|panic| {
            self.fatal.call(&format!("cannot apply the Raft log: {}", panic_text(&**panic)));
        });
        let effects = effects.map_err(|panic| io::Error::other(panic_text(&*panic)))?;
        if self.position.membership.membership().get_joint_config().len() > 1 {
            // Tests may partition this MDM here: the joint membership is applied but not yet answered, so the final
            // membership cannot have been proposed.
            self.fault_injector.on_joint_membership();
        }
        let position = &self.position;
        let is_leader = effects.replies.iter().any(|(responder, _)| responder.is_some());
        let mut clock = shared.clock();
        if is_leader {
            clock.advance_as_leader(position.log_time, MonotonicTime::now())
        } else {
            clock.set_as_follower(position.log_time, MonotonicTime::now())
        }
        drop(clock);

        self.database.write(effects.rows, &self.position).inspect_err(|error| {
            self.fatal.fail("cannot write the applied state to the MDM's database", error);
        })?;
        effects.committed.into_iter().for_each(|committed| self.shared.publish(committed));
        if let Some(last) = &self.position.last_applied {
            self.timings.applied(last.index, began);
        }
        // Reply last, so that a caller who got a reply finds the change both in memory and in a backup.
        for (responder, reply) in effects.replies {
            if let Some(responder) = responder {
                responder.send(reply);
            }
        }
        Ok(())
    }

    pub(super) fn install(&mut self, meta: &SnapshotMeta, handle: &SnapshotHandle) -> Result<(), StoreError> {
        // Persist the Raft snapshot first: after a crash from here on, startup finds and installs it.
        let step = |number| {
            self.fault_injector.on_install_step(number).map_err(StoreError::io("install into", self.dir.clone()))
        };
        self.snapshots.adopt(handle)?;
        step(1)?;
        let name = current::next(&self.database.name());
        let path = self.dir.join(&name);
        stage(handle, &path)?;
        step(2)?;
        let (database, position, state) = StateDatabase::open(&path, self.identity.cluster)?;
        if position.last_applied != meta.last_log_id {
            let what = format!(
                "it ends at log id {:?}, but the leader announced {:?}",
                position.last_applied, meta.last_log_id
            );
            return Err(StoreError::Damaged { path, what });
        }
        step(3)?;
        current::set_current(&self.dir, &name)?;
        step(4)?;
        let database = Arc::new(database);
        let old = std::mem::replace(&mut self.database, database.clone());
        old.mark_replaced();
        self.shared.replace(state, &position, database);
        self.position = position;
        Ok(())
    }
}

/// Runs long blocking work with `block_in_place`, so that the Raft thread's other tasks continue on another thread.
fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    use tokio::runtime::{Handle, RuntimeFlavor};
    match Handle::try_current().map(|handle| handle.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        // Single-threaded runtimes, used only in tests, do not support `block_in_place`.
        _ => work(),
    }
}

fn apply_entry(
    state: &mut State,
    position: &mut AppliedPosition,
    entry: Entry,
    responder: Responder,
    effects: &mut Effects,
) {
    position.last_applied = Some(entry.log_id);
    let reply = match entry.payload {
        EntryPayload::Blank => None,
        EntryPayload::Membership(membership) => {
            position.membership = StoredMembership::new(Some(entry.log_id), membership);
            None
        }
        EntryPayload::Normal(proposal) => {
            let revision = Revision(entry.log_id.index);
            // Proposals may reach the Raft log out of timestamp order, and the cluster clock must never go back.
            position.log_time = position.log_time.max(proposal.log_time);
            position.revision = revision;
            let applied = state.apply(revision, position.log_time, &proposal.command);
            effects.rows.extend(applied.rows);
            if !applied.events.is_empty() {
                position.map_revision = revision;
                effects.committed.push(Committed::Changed { revision, events: applied.events.into() });
            }
            Some(applied.outcome)
        }
    };
    effects.replies.push((responder, reply));
}

/// Creates a state directory from a Raft snapshot. Immutable table files are hard-linked; the others are copied,
/// because RocksDB modifies them.
fn stage(handle: &SnapshotHandle, to: &Path) -> Result<(), StoreError> {
    durable_fs::remove_dir(to).map_err(StoreError::io("clear", to))?;
    durable_fs::make_dir(to).map_err(StoreError::io("create", to))?;
    let from = handle.path();
    for name in handle.file_names() {
        let source = from.join(&name);
        let target = to.join(&name);
        if !(snapshot::is_table_file(&name) && fs::hard_link(&source, &target).is_ok()) {
            fs::copy(&source, &target).map_err(StoreError::io("copy to", target))?;
        }
    }
    durable_fs::sync_files(to).map_err(StoreError::io("sync", to))
}

fn panic_text(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().cloned();
    text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned())).unwrap_or_else(|| "a panic".into())
}
