//! File-level tests without RocksDB: which logs are truncated, which databases are refused, and that refused ones are
//! unchanged.

use std::{collections::BTreeMap, fs};

use super::*;

/// Creates a database whose only log consists of zeros, with a sync mark at `synced` if given.
fn torn_database(synced: Option<u64>) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("CURRENT"), b"MANIFEST-000005\n").unwrap();
    fs::write(dir.path().join("000004.log"), [0; 100]).unwrap();
    fs::write(dir.path().join("000003.sst"), b"table").unwrap();
    if let Some(synced) = synced {
        SyncMark::create(dir.path()).unwrap();
        SyncMark::open(dir.path(), synced).unwrap().advance(synced).unwrap();
    }
    dir
}

fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
    paths.filter(|path| !path.ends_with("LOCK")).map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

fn repaired(dir: &Path, found: u64) -> Result<(), WalError> {
    repair(dir, |copy| {
        assert_eq!(fs::read(copy.join("000004.log")).unwrap().len(), 1, "the unreadable tail is truncated");
        assert_eq!(fs::read(copy.join("000003.sst")).unwrap(), b"table");
        Ok(found)
    })
}

#[test]
fn a_torn_log_is_truncated_if_nothing_of_it_was_synced() {
    let dir = torn_database(Some(7));
    let before = files(dir.path());
    let error = repaired(dir.path(), 6).unwrap_err().to_string();
    assert!(error.contains("000004.log is unreadable at byte 0; acknowledged writes are missing"), "{error}");
    assert!(error.contains("ends at write 6, but 7 writes were synced"), "{error}");
    assert_eq!(files(dir.path()), before, "a refused database is unchanged");
    repaired(dir.path(), 7).unwrap();
    assert_eq!(fs::read(dir.path().join("000004.log")).unwrap().len(), 1);
    assert!(!dir.path().with_extension("trial").exists());
}

#[test]
fn without_a_mark_only_a_short_log_is_accepted() {
    let dir = torn_database(None);
    assert!(
        repair(dir.path(), |_| -> Result<u64, WalError> { unreachable!("no trial is run without a sync mark") })
            .is_err()
    );
    fs::write(dir.path().join("000004.log"), [1; 5]).unwrap();
    repair(dir.path(), |_| -> Result<u64, WalError> { unreachable!("no trial is run without a sync mark") }).unwrap();
}

#[test]
fn a_new_database_is_not_mistaken_for_a_lost_one() {
    let dir = torn_database(Some(7));
    fs::remove_file(dir.path().join("CURRENT")).unwrap();
    let nothing = |_: &Path| -> Result<u64, WalError> { unreachable!("no trial is run for a new database") };
    assert!(repair(dir.path(), nothing).unwrap_err().to_string().ends_with("its files are missing"));
    repair(&dir.path().join("new"), nothing).unwrap();
}

#[test]
fn a_database_in_use_is_left_alone() {
    let dir = torn_database(Some(7));
    let mark = SyncMark::open(dir.path(), 7).unwrap();
    let before = files(dir.path());
    repaired(dir.path(), 7).unwrap();
    assert_eq!(files(dir.path()), before, "a log that is written to looks torn");
    drop(mark);
    repaired(dir.path(), 7).unwrap();
    assert_ne!(files(dir.path()), before);
}
