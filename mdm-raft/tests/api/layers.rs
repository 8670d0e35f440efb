//! A server's support for volume layers is recorded only once every MDM is known to be able to store it.

use std::time::Duration;

use pflex_mdm::{backup::BackupReader, state::State};

use super::{backup::back_up, cluster::Cluster, sds::FakeSds};

/// Returns whether the server's layer support is recorded, by reading a backup.
async fn follows(cluster: &Cluster, sds: &str) -> bool {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup");
    back_up(cluster, &path).await;
    let mut reader = BackupReader::new(std::fs::File::open(&path).unwrap()).unwrap();
    let mut rows = Vec::new();
    while let Some(item) = reader.next_rows().unwrap() {
        rows.extend(item.rows.into_iter().map(|(key, value)| (item.table, key.into(), value.into())));
    }
    let state = State::load(rows.into_iter()).unwrap();
    let registered = state.sds_by_name(sds).and_then(|sds| sds.registration.as_ref());
    registered.expect("it has registered").follows_layers
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_does_not_answer_may_be_of_a_build_that_would_forget() {
    let cluster = Cluster::start(3).await;
    let _one = FakeSds::create(&cluster, 1).await;
    assert!(follows(&cluster, "s1").await);
    let mut away = cluster.take(3);
    away.stop().await;
    let two = FakeSds::create(&cluster, 2).await;
    assert!(!follows(&cluster, "s2").await);
    // The MDM returns, and the server restarts.
    away.start();
    two.die();
    let noted = async {
        for incarnation in 2.. {
            let again = FakeSds::start(&cluster, 2, incarnation).await;
            if follows(&cluster, "s2").await {
                break;
            }
            again.die();
        }
    };
    tokio::time::timeout(Duration::from_secs(30), noted).await.unwrap();
    away.stop().await;
    cluster.stop().await;
}
