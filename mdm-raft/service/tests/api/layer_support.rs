//! A server's support for volume layers is recorded only once every MDM is known to be able to store it.

use std::time::Duration;

use pflex_mdm_core::{backup::BackupReader, state::State};

use super::{
    recovery::restore::back_up,
    testing::{fake_sds::FakeSds, mdm_cluster::Cluster},
};

/// Returns whether the server's support for snapshot layers is recorded, by reading a backup.
async fn has_layer_support(cluster: &Cluster, sds: &str) -> bool {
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
    registered.expect("it has registered").supports_layers
}

#[tokio::test(flavor = "multi_thread")]
async fn layer_support_is_not_recorded_while_a_member_is_unreachable() {
    let cluster = Cluster::start(3).await;
    let _one = FakeSds::create(&cluster, 1).await;
    assert!(has_layer_support(&cluster, "s1").await);
    let mut away = cluster.take_member(3);
    away.stop().await;
    let two = FakeSds::create(&cluster, 2).await;
    assert!(!has_layer_support(&cluster, "s2").await);
    // Once the stopped MDM is back, a restart of the server records its support for snapshot layers.
    away.start();
    two.kill();
    let noted = async {
        for incarnation in 2.. {
            let again = FakeSds::start(&cluster, 2, incarnation).await;
            if has_layer_support(&cluster, "s2").await {
                break;
            }
            again.kill();
        }
    };
    tokio::time::timeout(Duration::from_secs(30), noted).await.unwrap();
    away.stop().await;
    cluster.stop().await;
}
