//! State formats: the state of released builds is read and kept unchanged, and the format number rises only for rows
//! that they cannot read.

use std::{path::Path, process::Command};

use pflex_mdm_core::command::{self, Body, proto};
use rocksdb::{DB, Options};

use super::{
    harness::no_failure,
    invalid_stores::{config, state_dir, store},
};
use crate::{RaftGroup, pb, record_codec, state_store::StateStore, store_identity, tests::harness::CLUSTER};

fn open(state: &Path) -> DB {
    let columns = DB::list_cf(&Options::default(), state).unwrap();
    DB::open_cf(&Options::default(), state, columns).unwrap()
}

/// `tests/project/releases.rs` upgrades the whole cluster; this test compares the rows.
#[test]
fn the_state_of_a_released_build_round_trips_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let sample = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/released/c8eaa07.tar.gz");
    let unpacked = Command::new("tar").arg("-xzf").arg(sample).arg("-C").arg(dir.path()).arg("./mdm1/data").status();
    assert!(unpacked.unwrap().success());
    let data = dir.path().join("mdm1/data");
    let (identity, _) = store_identity::read(&data).unwrap().unwrap();
    let store = StateStore::open(&data, identity, no_failure()).unwrap();
    let (_, rows) = store.shared().read(|state| {
        assert!(state.volume_by_name("demo").is_some() && !state.snapshots().has_layers());
        state.dump()
    });
    drop(store);
    let stored = open(&state_dir(&data));
    assert!(rows.len() > 20, "{} rows", rows.len());
    for (table, key, value) in rows {
        let found = stored.get_cf(stored.cf_handle(table.name()).unwrap(), &key).unwrap();
        assert!(found.as_deref() == Some(&*value), "row {key:02x?} of {} would be another one", table.name());
    }
}

fn format(dir: &Path) -> u32 {
    let record = open(&state_dir(dir)).get("applied").unwrap().unwrap();
    record_codec::unseal::<pb::Applied>(b"applied", &record).unwrap().format
}

/// An older build that is given such a state, or its log's snapshot, says that it needs the version that wrote it.
#[tokio::test]
async fn the_state_has_another_format_only_while_it_has_rows_that_older_builds_do_not_know() {
    let dir = store().await;
    let set = proto::SetPolicy { name: "p".into(), every_minutes: 1, keep: vec![1], ..Default::default() };
    let delete = proto::DeletePolicy { name: "p".into() };
    for (body, expected) in [(Body::SetPolicy(set), 2), (Body::DeletePolicy(delete), 1)] {
        let group = RaftGroup::open(dir.path(), config(CLUSTER, 1)).await.unwrap();
        let mut leader = group.leader();
        leader.wait_for(|view| view.is_leader).await.unwrap();
        let outcome = group.propose(command::Command::internal(1, body)).await.unwrap();
        assert!(outcome.error().is_none(), "{outcome:?}");
        // Building a Raft snapshot also flushes the state to disk.
        group.snapshot_now().await.unwrap();
        group.stop().await;
        // Drop the Raft group, which holds the metadata database open.
        drop(group);
        assert_eq!(format(dir.path()), expected);
    }
}
