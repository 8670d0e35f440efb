//! Runs openraft's own storage test suite on the MDM's Raft log store and state store.

use openraft::{
    EntryPayload, StorageError,
    storage::RaftStateMachine as _,
    testing::log::{StoreBuilder, Suite},
};
use pflex_mdm_core::command::Command;
use tempfile::TempDir;

use super::harness::{entry, identity, no_failure};
use crate::{FatalHook, RaftGroup, log_store::LogStore, openraft_types::TypeConfig, state_store::StateStore};

/// Builds the Raft log store and state store for openraft's test suite, as a real MDM does.
struct Builder;
/// Builds the stores for openraft's test suite without the log's entry cache, so all reads go to RocksDB.
struct UncachedBuilder;

impl StoreBuilder<TypeConfig, LogStore, StateStore, TempDir> for UncachedBuilder {
    async fn build(&self) -> Result<(TempDir, LogStore, StateStore), StorageError<TypeConfig>> {
        let (dir, log, state) = Builder.build().await?;
        Ok((dir, log.without_cache(), state))
    }
}

impl StoreBuilder<TypeConfig, LogStore, StateStore, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore, StateStore), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        RaftGroup::create_store(dir.path(), identity(0)).unwrap();
        let log = LogStore::open(dir.path(), identity(0), no_failure()).unwrap();
        let state = StateStore::open(dir.path(), identity(0), no_failure()).unwrap();
        Ok((dir, log, state))
    }
}

#[tokio::test]
async fn openrafts_suite_passes() {
    // The suite sleeps for a second after each purge, so the two runs overlap. Each case has its own directory.
    let cached = Box::pin(Suite::test_all(Builder));
    let uncached = Box::pin(Suite::test_all(UncachedBuilder));
    tokio::try_join!(cached, uncached).unwrap();
}

/// Skipping a command of a newer version would make this member's state diverge from the others'.
#[tokio::test]
async fn a_command_of_a_newer_version_stops_the_process() {
    let (dir, _log, state) = Builder.build().await.unwrap();
    drop(state);
    let (stopped, stopping) = std::sync::mpsc::channel();
    let hook = FatalHook::new(move |reason| stopped.send(reason.to_owned()).unwrap());
    let mut state = StateStore::open(dir.path(), identity(0), hook).unwrap();
    let mut entry = entry(1, 1);
    if let EntryPayload::Normal(proposal) = &mut entry.payload {
        let newer = Command { version: u32::MAX, ..Command::clone(&proposal.command) };
        proposal.command = newer.into();
    }
    let entries = futures::stream::iter([Ok((entry, None))]);
    assert!(state.apply(entries).await.is_err());
    assert!(stopping.recv().unwrap().contains("version"));
}
