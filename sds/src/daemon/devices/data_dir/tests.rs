use super::*;
use crate::daemon::devices::{
    Devices, open_all,
    tests::{config, device, open_context},
};

const GENERATION: ClusterGeneration = ClusterGeneration(7);

/// Returns a server with a device for each entry of `self_contained`. They have registered, and are closed.
async fn used_server(dir: &Path, self_contained: &[bool]) -> SdsConfig {
    let file = |(n, is): (usize, &bool)| DeviceFile {
        path: dir.join(format!("device{n}")),
        self_contained: Some(*is),
        ..device(dir)
    };
    let config = config(dir, self_contained.iter().enumerate().map(file).collect());
    std::fs::create_dir(&config.data_dir).unwrap();
    for (id, mut open) in (1..).zip(start(&config).await.unwrap().open) {
        open.store.mark_registered(DeviceId(id)).unwrap();
        open.store.mark_generation(GENERATION).unwrap();
    }
    config
}

async fn start(config: &SdsConfig) -> Result<Devices, SdsError> {
    let is_missing = UsedDevices::inspect(config).await.miss_database(config, &BTreeSet::new());
    open_all(config, &OpenContext { generation: GENERATION, ..open_context(1) }, is_missing).await
}

fn opened(devices: &Devices) -> Vec<u32> {
    assert!(devices.open.iter().all(|device| !device.opened.reinitialized));
    devices.open.iter().map(|device| device.opened.superblock.device.0).collect()
}

#[tokio::test]
async fn without_the_data_directory_only_devices_that_need_it_are_refused_and_nothing_is_created() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = used_server(dir.path(), &[false, true]).await;
    let new = dir.path().join("new");
    config.devices.push(DeviceFile { path: new.clone(), self_contained: Some(false), ..device(dir.path()) });
    let aside = dir.path().join("aside");
    std::fs::rename(&config.data_dir, &aside).unwrap();
    let devices = start(&config).await.unwrap();
    assert_eq!(opened(&devices), [2]);
    assert!(devices.refused.iter().all(|it| it.needs_database && it.why.contains("sds_local.db is missing")));
    assert_eq!(devices.refused.iter().map(|it| it.incomplete.is_some()).collect::<Vec<_>>(), [true, false]);
    assert!(!config.data_dir.exists() && !new.exists(), "nothing is created");
    let given_up = devices.refused.iter().filter_map(|it| it.incomplete).collect();
    drop(devices);
    assert!(!UsedDevices::inspect(&config).await.miss_database(&config, &given_up), "its data is not needed");

    std::fs::rename(&aside, &config.data_dir).unwrap();
    assert_eq!(opened(&start(&config).await.unwrap()), [1, 2, 0]);
}

#[tokio::test]
async fn no_device_is_created_in_an_empty_mount_point() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = used_server(dir.path(), &[false]).await;
    config.devices.push(device(&config.data_dir));
    std::fs::remove_dir_all(&config.data_dir).unwrap();
    std::fs::create_dir(&config.data_dir).unwrap();
    assert_eq!(start(&config).await.unwrap().refused.len(), 2);
    assert_eq!(std::fs::read_dir(&config.data_dir).unwrap().count(), 0);
}

#[tokio::test]
async fn the_database_of_another_server_is_closed_so_that_it_can_be_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let elsewhere = tempfile::tempdir().unwrap();
    let config = used_server(dir.path(), &[false]).await;
    let wrong = SdsConfig { data_dir: used_server(elsewhere.path(), &[false]).await.data_dir, ..config.clone() };
    let refused = start(&wrong).await.unwrap();
    assert!(matches!(refused.database, ServerDatabase::Closed) && refused.refused[0].incomplete.is_some());
    assert_eq!(opened(&start(&config).await.unwrap()), [1]);
}

#[tokio::test]
async fn a_damaged_database_is_left_alone_and_stops_only_the_devices_that_need_it() {
    let dir = tempfile::tempdir().unwrap();
    let config = used_server(dir.path(), &[false, true]).await;
    let current = local_db(&config).join("CURRENT");
    let intact = std::fs::read(&current).unwrap();
    std::fs::write(&current, "garbage").unwrap();
    let devices = start(&config).await.unwrap();
    assert_eq!(opened(&devices), [2]);
    assert!(devices.refused[0].needs_database && devices.refused[0].incomplete.is_none(), "it is never emptied");
    drop(devices);
    let only_old = SdsConfig { devices: config.devices[..1].to_vec(), ..config.clone() };
    assert!(matches!(start(&only_old).await.map(drop), Err(SdsError::Meta { .. })));
    std::fs::write(&current, intact).unwrap();
    assert_eq!(opened(&start(&config).await.unwrap()), [1, 2]);
}

#[tokio::test]
async fn self_contained_devices_know_their_cluster_and_refuse_an_older_generation() {
    let dir = tempfile::tempdir().unwrap();
    let config = used_server(dir.path(), &[true]).await;
    let cluster = open_context(1).cluster;
    std::fs::remove_dir_all(local_db(&config)).unwrap();
    let used = UsedDevices::inspect(&config).await;
    assert_eq!((used.cluster(), used.generation(cluster)), (Some(cluster), Some(GENERATION)));
    assert_eq!(used.generation(open_context(2).cluster), None);
    let before_the_restore = OpenContext { generation: ClusterGeneration(6), ..open_context(1) };
    let error = open_all(&config, &before_the_restore, false).await.map(drop).unwrap_err();
    assert!(error.to_string().contains("from before a restore"), "{error}");
    assert_eq!(opened(&start(&config).await.unwrap()), [1]);
}
