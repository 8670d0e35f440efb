//! Backing up a running cluster, and restoring a cluster from the backup.

use std::path::Path;

use pflex_common::{
    map::{self, ClusterMap},
    mdm::{CallTimeouts, MdmClient, MdmError},
    net::{Endpoint, TlsContext},
    shutdown::Shutdown,
};
use pflex_mdm::daemon::{self, MdmConfig, RestoreError};
use pflex_mdm_core::backup::{BackupError, BackupReader};
use pflex_proto::{
    grpc_error_status::Reason,
    ids::{ClusterGeneration, DeviceId},
    pb::{
        BackupRequest, ClusterStatus, ClusterStatusRequest, ComponentKind, CreateSdcRequest, EndRecoveryRequest,
        FreezePgRequest, GroupReport, KeysRequest, ListEventsRequest, ListPgsRequest, ListRequest, PromotePgRequest,
        RegisterRequest, RegisteredDevice, SnapshotRequest, UnfreezePgRequest, admin_client::AdminClient,
        cluster_client::ClusterClient, discovery_client::DiscoveryClient, insight_client::InsightClient,
        recovery_client::RecoveryClient, tokens_client::TokensClient,
    },
};

use crate::testing::{
    fake_sds::FakeSds,
    mdm_cluster::{Cluster, GIB, TIMEOUT},
};

pub(crate) async fn back_up(cluster: &Cluster, path: &Path) {
    let stream = cluster.client.read(TIMEOUT, |connection| async move {
        ClusterClient::new(connection).backup(BackupRequest::default()).await
    });
    let mut stream = stream.await.unwrap();
    let mut bytes = Vec::new();
    while let Some(part) = stream.message().await.unwrap() {
        bytes.extend(part.data);
    }
    std::fs::write(path, bytes).unwrap();
}

fn rows(path: &Path) -> Result<usize, BackupError> {
    let mut reader = BackupReader::new(std::fs::File::open(path).unwrap())?;
    let mut rows = 0;
    while let Some(item) = reader.next_rows()? {
        rows += item.rows.len();
    }
    Ok(rows)
}

async fn status(client: &MdmClient) -> ClusterStatus {
    let query = client.read(TIMEOUT, |connection| async move {
        ClusterClient::new(connection).status(ClusterStatusRequest { stale: false }).await
    });
    query.await.unwrap()
}

async fn domains(client: &MdmClient) -> Vec<(u32, String)> {
    let query = client.read(TIMEOUT, |connection| async move {
        AdminClient::new(connection).list_domains(ListRequest::default()).await
    });
    query.await.unwrap().domains.into_iter().map(|domain| (domain.id, domain.name)).collect()
}

/// Returns the PG reports that device `n` would send, given this map.
fn pg_reports(map: &ClusterMap, n: u32) -> Vec<GroupReport> {
    let mine = map.pgs.values().filter(|pg| pg.replicas.contains(&DeviceId(n)));
    mine.map(|pg| GroupReport {
        pg: Some(pg.pg.into()),
        cluster_generation: map.generation.get(),
        epoch: pg.epoch.get(),
        primary_device_id: pg.primary.map_or(0, DeviceId::get),
        in_sync: pg.in_sync.iter().copied().map(Into::into).collect(),
        replica_device_ids: pg.replicas.iter().map(|device| device.get()).collect(),
        volatility: pg.volatility.get(),
        ..Default::default()
    })
    .collect()
}

async fn end_recovery(client: &MdmClient, without: &[&str]) -> Result<(), MdmError> {
    let ended = client.write(TIMEOUT, |connection, request| {
        let without = without.iter().map(|name| (*name).to_owned()).collect();
        let request = EndRecoveryRequest { request: Some(request), without };
        async move { ClusterClient::new(connection).end_recovery(request).await }
    });
    ended.await.map(drop)
}

async fn pgs(client: &MdmClient) -> Vec<pflex_proto::pb::Pg> {
    let query = client.read(TIMEOUT, |connection| async move {
        AdminClient::new(connection).list_pgs(ListPgsRequest::default()).await
    });
    query.await.unwrap().pgs
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_reports_override_the_backup_after_a_restore() {
    let cluster = Cluster::start(3).await;
    cluster.create_pool("p", 8).await;
    let first = FakeSds::create(&cluster, 1).await;
    let second = FakeSds::create(&cluster, 2).await;
    let volume = cluster.create_volume("v", GIB).await.unwrap();
    cluster.create_sdc("old").await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup");
    back_up(&cluster, &path).await;
    assert!(rows(&path).unwrap() > 10);
    // After the backup, the second server leaves every PG and the first continues alone.
    let stale = pg_reports(&*second.wait_for_map(|map| map.pgs.len() == 8).await, 2);
    cluster.create_domain("lost").await.unwrap();
    second.kill();
    let alone = first.wait_for_map(|map| !map.pgs.is_empty() && map.pgs.values().all(|pg| pg.in_sync.len() == 1)).await;
    let highest = alone.pgs.values().map(|pg| pg.epoch.get()).max().unwrap();
    let newest = pg_reports(&alone, 1);
    let before = status(&cluster.client).await;
    first.kill();
    let joining = cluster.joining_member(7, vec![Endpoint::new("127.0.0.1", 1)]);
    let id = cluster.id;
    cluster.stop().await;

    let config = MdmConfig::try_from(joining.file.clone()).unwrap();
    let restored = daemon::restore(&config, &path).unwrap();
    assert_eq!(restored.cluster, id);
    let error = daemon::restore(&config, &path).unwrap_err();
    assert!(matches!(error, RestoreError::Store(_)), "there is a store now: {error}");

    let shutdown = Shutdown::new();
    let running = tokio::spawn(daemon::run(config, TlsContext::plaintext(), shutdown.clone()));
    let client = MdmClient::new("test", vec![joining.api()], &TlsContext::plaintext());
    let after = status(&client).await;
    assert!(after.term > before.term + (1 << 40) - 1, "the term exceeds all terms before the restore: {}", after.term);
    assert!(after.revision >= before.revision.saturating_sub(100) + (1 << 40), "{}", after.revision);
    assert_eq!((after.health.as_str(), after.recovering), ("critical", true));
    assert!(after.cluster_generation > before.cluster_generation);
    assert_eq!(after.awaited_sds, ["s1", "s2"]);
    // Both servers were active in the backup.
    let servers = after.components.iter().filter(|row| row.kind() == ComponentKind::Sds);
    let servers: Vec<_> = servers.map(|row| (row.status.as_str(), row.why.as_str())).collect();
    assert_eq!(servers, [("DOWN", "it has not been in service since the restore"); 2]);
    // A running server exits if it is refused the keys as `NotAllowed`. Server 3 is newer than the backup.
    for sds_id in [1, 3] {
        let keys = client.read(TIMEOUT, |connection| async move {
            TokensClient::new(connection).keys(KeysRequest { sds_id, process_id: vec![7; 16] }).await
        });
        assert_eq!(keys.await.unwrap_err().reason(), Some(Reason::Precondition), "server {sds_id} must register again");
    }
    assert!(
        after.reasons.iter().any(|reason| reason.why.contains("0 of 2 servers have reported")),
        "{:?}",
        after.reasons
    );
    assert_eq!(after.pgs_unavailable, 8, "nothing is served");
    assert_eq!(domains(&client).await.iter().map(|(_, name)| name.as_str()).collect::<Vec<_>>(), ["d"]);

    // Only a server knows whether this backup was restored before, and which ids and counts clients then used.
    let returning = client.read(TIMEOUT, |connection| async move {
        let kind = ComponentKind::Sdc.into();
        let name = "old".into();
        let process_id = vec![8; 16];
        let register = RegisterRequest { kind, name, process_id, cluster_generation: 1, ..Default::default() };
        DiscoveryClient::new(connection).register(register).await
    });
    assert_eq!(returning.await.unwrap_err().reason(), Some(Reason::Precondition));
    let added = client.read(TIMEOUT, |connection| async move {
        AdminClient::new(connection).create_sdc(CreateSdcRequest { name: "new".into(), ..Default::default() }).await
    });
    assert_eq!(added.await.unwrap_err().reason(), Some(Reason::Precondition));

    // A server from before the restore is accepted only after it has reported its PG configurations.
    let mute = client.read(TIMEOUT, |connection| async move {
        let device = RegisteredDevice { uuid: vec![2; 16], incarnation: 2, capacity_bytes: GIB, ..Default::default() };
        let register = RegisterRequest {
            kind: ComponentKind::Sds.into(),
            name: "s2".into(),
            process_id: vec![5; 16],
            devices: vec![device],
            ..Default::default()
        };
        DiscoveryClient::new(connection).register(register).await
    });
    assert_eq!(mute.await.unwrap_err().reason(), Some(Reason::ReportFirst));
    client.set_generation(ClusterGeneration(after.cluster_generation));
    let second = FakeSds::start_after_restore(&client, 2, 2, stale).await;
    let refused = end_recovery(&client, &[]).await.unwrap_err();
    assert_eq!(refused.reason(), Some(Reason::Precondition));
    assert!(refused.to_string().contains("server s1 (devices 1) has not reported"), "{refused}");
    let seen = second.wait_for_map(|map| map.recovering).await;
    assert!(seen.pgs.values().all(|pg| pg.primary.is_none()), "nobody serves meanwhile");
    let first = FakeSds::start_after_restore(&client, 1, 2, newest).await;
    assert!(status(&client).await.awaited_sds.is_empty());
    end_recovery(&client, &[]).await.unwrap();
    assert_eq!(end_recovery(&client, &[]).await.unwrap_err().reason(), Some(Reason::Precondition), "it is over");
    let restored_pgs = pgs(&client).await;
    assert_eq!(restored_pgs.len(), 8);
    for pg in restored_pgs {
        let in_sync: Vec<_> = pg.in_sync.iter().map(|member| member.device_id).collect();
        assert_eq!((pg.primary_device_id, in_sync), (1, vec![1]), "2 lacks what was acknowledged since: {pg:?}");
        assert!(pg.epoch > highest);
    }
    let seen = first.wait_for_map(|map| !map.recovering).await;
    assert!(seen.pgs.values().all(|pg| pg.primary == Some(DeviceId(1))));

    // New objects never reuse an id that was issued before the metadata was restored from the backup.
    let created = client.write(TIMEOUT, |connection, request| {
        let message = pflex_proto::pb::CreateVolumeRequest {
            request: Some(request),
            name: "w".into(),
            size_bytes: GIB,
            ..Default::default()
        };
        async move { AdminClient::new(connection).create_volume(message).await }
    });
    assert!(created.await.unwrap().id > volume.id + (1 << 40) - 1);

    // A client that has seen a later cluster generation (a later metadata restore) rejects these MDMs.
    let ahead = MdmClient::new("ahead", vec![joining.api()], &TlsContext::plaintext());
    ahead.set_generation(ClusterGeneration(after.cluster_generation + 1));
    let timeouts = CallTimeouts::within(std::time::Duration::from_millis(500));
    let refused = ahead.read(timeouts, |connection| async move {
        ClusterClient::new(connection).status(ClusterStatusRequest { stale: true }).await
    });
    let MdmError::NoLeader { last: Some(last), .. } = refused.await.unwrap_err() else { panic!("it was answered") };
    assert_eq!(pflex_proto::grpc_error_status::reason(&last), Some(Reason::OlderGeneration), "{last}");
    let watch = map::watch(ahead, ComponentKind::Sds, 1, shutdown.clone());
    shutdown.cancel();
    running.await.unwrap().unwrap();
    assert!(watch.borrow().is_none(), "no map of an older generation");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_promotion_gives_up_a_lost_replica_and_reports_it() {
    let cluster = Cluster::start(1).await;
    cluster.create_pool("p", 8).await;
    let first = FakeSds::create(&cluster, 1).await;
    let second = FakeSds::create(&cluster, 2).await;
    cluster.create_volume("v", GIB).await.unwrap();
    // A server's map may still predate the creation of the PGs.
    let copies = |map: &ClusterMap, copies| map.pgs.len() == 8 && map.pgs.values().all(|pg| pg.in_sync.len() == copies);
    first.wait_for_map(|map| copies(map, 2)).await;
    second.kill();
    let alone = first.wait_for_map(|map| copies(map, 1)).await;
    first.activate(&cluster, &alone).await;
    let second = FakeSds::start(&cluster, 2, 2).await;
    first.kill();
    second.wait_for_map(|map| !map.pgs.is_empty() && map.pgs.values().all(|pg| pg.primary.is_none())).await;

    let freeze = |device_id| {
        cluster.client.write(TIMEOUT, move |connection, request| {
            let message = FreezePgRequest { request: Some(request), pool: "p".into(), index: 3, device_id };
            async move { RecoveryClient::new(connection).freeze_pg(message).await }
        })
    };
    let promote = || {
        cluster.client.write(TIMEOUT, |connection, request| {
            let message = PromotePgRequest { request: Some(request), pool: "p".into(), index: 3, device_id: 2 };
            async move { RecoveryClient::new(connection).promote_pg(message).await }
        })
    };
    assert_eq!(promote().await.unwrap_err().reason(), Some(Reason::Precondition), "it is not frozen");
    assert_eq!(freeze(1).await.unwrap_err().reason(), Some(Reason::Precondition), "device 1 is down");
    let frozen = freeze(2).await.unwrap();
    assert_eq!((frozen.lost, frozen.volumes), (vec!["device 1 of sds s1".to_owned()], vec!["v".to_owned()]));
    let seen = status(&cluster.client).await;
    assert!(seen.reasons.iter().any(|reason| reason.why.contains("frozen for forced promotion")), "{:?}", seen.reasons);
    let map = second.wait_for_map(|map| map.pools.values().any(|pool| !pool.frozen.is_empty())).await;
    assert!(map.pgs.values().all(|pg| pg.primary.is_none()));
    let waits = promote().await.unwrap();
    assert!(waits.wait_ms > 60_000, "earlier tokens are still valid: {}", waits.wait_ms);

    // The device returns empty, which proves that the process that had it open is dead.
    let emptied = cluster.client.read(TIMEOUT, |connection| async move {
        let device = RegisteredDevice {
            uuid: vec![1; 16],
            incarnation: 2,
            capacity_bytes: 100 * GIB,
            empty: true,
            ..Default::default()
        };
        let register = RegisterRequest {
            kind: ComponentKind::Sds.into(),
            name: "s1".into(),
            process_id: vec![9; 16],
            devices: vec![device],
            ..Default::default()
        };
        DiscoveryClient::new(connection).register(register).await
    });
    emptied.await.unwrap();
    let done = promote().await.unwrap();
    let pg = done.pg.unwrap();
    assert_eq!((done.wait_ms, pg.primary_device_id, pg.forced), (0, 2, true));
    let events = cluster.client.read(TIMEOUT, |connection| async move {
        let request = ListEventsRequest { least_severity: "critical".into(), ..Default::default() };
        InsightClient::new(connection).events(request).await
    });
    let events = events.await.unwrap().events;
    let event = events.iter().find(|event| event.kind == "pg.promote").unwrap();
    assert!(event.what.contains("only device 1 on server s1 had are lost"), "{}", event.what);
    let unfrozen = cluster.client.write(TIMEOUT, |connection, request| {
        let message = UnfreezePgRequest { request: Some(request), pool: "p".into(), index: 3 };
        async move { RecoveryClient::new(connection).unfreeze_pg(message).await }
    });
    assert_eq!(unfrozen.await.unwrap_err().reason(), Some(Reason::Precondition), "it is over");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cluster_grows_again() {
    let cluster = Cluster::start(1).await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup");
    back_up(&cluster, &path).await;
    let mut restored = cluster.joining_member(2, vec![Endpoint::new("127.0.0.1", 1)]);
    cluster.take_member(1).stop().await;
    daemon::restore(&MdmConfig::try_from(restored.file.clone()).unwrap(), &path).unwrap();
    restored.start();
    cluster.client.learn_members(1 << 40, vec![restored.api()]).await;
    cluster.members.lock().unwrap().push(restored);
    cluster.create_domain("first").await.unwrap();
    for id in [3, 4] {
        let api = cluster.join(id);
        crate::membership::wait_until_reachable(&api).await;
        cluster.add(id, &api).await.unwrap();
    }
    assert_eq!(cluster.voters().await, [2, 3, 4].into());
    cluster.create_domain("second").await.unwrap();
    let snapshot = cluster
        .client
        .read(TIMEOUT, |connection| async move { ClusterClient::new(connection).snapshot(SnapshotRequest {}).await });
    let snapshot = snapshot.await.unwrap();
    assert!(snapshot.last_index > 1 << 40 && snapshot.bytes > 0, "{snapshot:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bad_backup_makes_no_store() {
    let cluster = Cluster::start(1).await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("backup");
    back_up(&cluster, &path).await;
    let whole = std::fs::read(&path).unwrap();
    let joining = cluster.joining_member(2, vec![Endpoint::new("127.0.0.1", 1)]);
    let config = MdmConfig::try_from(joining.file.clone()).unwrap();
    let refused = |bytes: &[u8]| {
        std::fs::write(&path, bytes).unwrap();
        let error = daemon::restore(&config, &path).unwrap_err();
        assert!(!joining.file.data_dir.exists(), "{error}");
        error.to_string()
    };
    let mut flipped = whole.clone();
    flipped[whole.len() / 2] ^= 1;
    assert!(refused(&flipped).contains("damaged at byte"));
    assert!(refused(&whole[..whole.len() / 2]).contains("truncated"));
    let mut newer = whole.clone();
    newer[8] = 9;
    assert!(refused(&newer).contains("format 9"));
    std::fs::write(&path, &whole).unwrap();
    let other = pflex_proto::ids::ClusterId(uuid::Uuid::from_u128(5));
    let strange = pflex_mdm::daemon::MdmConfigFile { cluster: other, ..joining.file.clone() };
    let error = daemon::restore(&MdmConfig::try_from(strange).unwrap(), &path).unwrap_err();
    assert!(matches!(error, RestoreError::OtherCluster { .. }), "{error}");
    cluster.stop().await;
}
