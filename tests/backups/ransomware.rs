//! Object lock and versions, with MinIO.

use std::process::Command;

use pflex_backup::Repository;
use pflex_common::{
    clock::{rfc3339, wall_ms},
    input::parse_date,
};
use pflex_proto::pb::{BackupLocation, BackupSecrets};

use super::{
    helpers::{back_up, failure, run_job},
    volume_model::{Model, sample},
};
use crate::kit::{
    Cluster,
    io::{MIB, eventually},
    s3::{ACCESS_KEY_ID, BUCKET, S3Server, SECRET_ACCESS_KEY},
    stderr,
};

const DAY_MS: u64 = 86_400_000;

fn element(xml: Option<Vec<u8>>, name: &str) -> Option<String> {
    Some(String::from_utf8(xml?).ok()?.split_once(&format!("<{name}>"))?.1.split_once('<')?.0.to_owned())
}

#[test]
fn locked_backups_outlive_their_deletion_and_restore_as_of_a_time() {
    let s3 = S3Server::with_object_lock();
    let cluster = Cluster::start_with("--mdm 1 --sds 2 --sdc 1");
    cluster.expect(0, &format!("backup target add now {}", s3.location("prod")));
    let mut db = Model::create(&cluster, "db", 4 * MIB, "");
    db.write(&cluster, 0, &sample(1, 2 * MIB));
    back_up(&cluster, "db", "now");
    cluster.expect(0, "backup target set now --lock-days 2");
    eventually("the older backup is locked too", || s3.list("prod/locks/").pop());
    db.write(&cluster, 2 * MIB, &sample(2, MIB));
    back_up(&cluster, "db", "now");

    let mut keys: Vec<_> = s3.list("prod/").into_iter().map(|(key, _)| key).collect();
    keys.retain(|key| !key.contains("locks/"));
    let assert_locked = |days: u64| {
        for key in &keys {
            let until = element(s3.request("GET", &format!("/{key}?retention="), None), "RetainUntilDate").expect(key);
            assert!(parse_date(&until).unwrap() > wall_ms() + days * DAY_MS, "{key}: {until}");
        }
    };
    assert_locked(1);
    let location = BackupLocation {
        url: format!("s3://{BUCKET}/prod"),
        endpoint: s3.endpoint(),
        lock_days: 2,
        ..Default::default()
    };
    let secrets = BackupSecrets {
        access_key_id: ACCESS_KEY_ID.into(),
        secret_access_key: SECRET_ACCESS_KEY.into(),
        ..Default::default()
    };
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let repository = Repository::open(&location, &secrets, Default::default()).unwrap();
        repository.renew_locks(wall_ms() + 30 * DAY_MS).await.unwrap();
        repository.renew_locks(wall_ms() + 10 * DAY_MS).await.expect("a longer lock is no failure");
    });
    assert_locked(31);

    let before_ms = wall_ms();
    eventually("that time has passed", || (wall_ms() > before_ms).then_some(()));
    // One summary gets more versions than a page of a listing has.
    s3.put(&format!("{}?n=[0-1000]", keys[0]), b"ransom");
    for key in &keys[1..] {
        let versions = s3.request("GET", &format!("?prefix={}&versions=", key.replace('/', "%2F")), None);
        assert_eq!(
            s3.request("DELETE", &format!("/{key}?versionId={}", element(versions, "VersionId").unwrap()), None),
            None
        );
        s3.put(key, b"ransom");
        s3.delete(key);
    }
    failure(&cluster, "backup restore latest --as db=back");

    let past = format!("{} --as-of {}", s3.location("prod"), rfc3339(before_ms));
    assert_eq!(cluster.expect(0, &format!("backup list --url {past} -o name")).lines().count(), 2);
    cluster.expect(0, &format!("backup target add past {past}"));
    run_job(&cluster, "restore latest --target past --as db=back");
    db.assert_is(&cluster, "back");
    assert!(failure(&cluster, "backup create db --target past --wait").contains("cannot be changed"));
}

#[test]
fn a_bucket_without_versions_has_no_past() {
    let s3 = S3Server::with_object_lock();
    s3.request("PUT", "-plain", None).unwrap();
    s3.request("PUT", "-plain/p/repository.json", Some(br#"{"format":1}"#)).unwrap();
    let location = s3.location("p").replacen(BUCKET, &format!("{BUCKET}-plain"), 1);
    let words = format!("backup list --url {location} --as-of {}", rfc3339(wall_ms() + 1));
    let output = Command::new(env!("CARGO_BIN_EXE_pflex")).args(words.split(' ')).output().unwrap();
    assert!(stderr(&output).contains("keeps no versions"), "{output:?}");
}
