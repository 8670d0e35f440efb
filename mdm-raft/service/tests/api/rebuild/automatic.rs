//! Replicas of a down server are rebuilt on other servers automatically, even across leader changes.

use std::collections::BTreeSet;

use pflex_common::map::ClusterMap;
use pflex_proto::{
    ids::DeviceId,
    pb::{ListRebuildsRequest, Member, PgId, PgProposal, RebuildRow, work_client::WorkClient},
};

use crate::testing::{
    fake_sds::FakeSds,
    mdm_cluster::{Cluster, GIB, TIMEOUT},
};

const HOUR_MS: u64 = 3_600_000;

async fn four_servers(members: u64) -> (Cluster, Vec<FakeSds>) {
    let cluster = Cluster::start(members).await;
    cluster.postpone_balancing().await;
    cluster.create_pool("p", 16).await;
    let mut sds = Vec::new();
    for n in 1..=4 {
        sds.push(FakeSds::create(&cluster, n).await);
    }
    cluster.create_volume("v", GIB).await.unwrap();
    (cluster, sds)
}

async fn set_delay(cluster: &Cluster, value: u64) {
    cluster.set("rebuild.delay_ms", value).await;
}

async fn rebuilds(cluster: &Cluster) -> Vec<RebuildRow> {
    let query = cluster.client.read(TIMEOUT, |connection| async move {
        WorkClient::new(connection).list_rebuilds(ListRebuildsRequest::default()).await
    });
    query.await.unwrap().rebuilds
}

/// Makes the primaries among `sds` report their resyncs as complete. Returns the number of PGs affected.
async fn complete_resyncs(cluster: &Cluster, sds: &[FakeSds], map: &ClusterMap) -> usize {
    let mut done = 0;
    for server in sds {
        server.activate(cluster, map).await;
        let mut proposals = Vec::new();
        for pg in map.pgs.values() {
            let is_primary = pg.primary.is_some_and(|device| map.devices[&device].sds.get() == server.id);
            let joiners: Vec<&DeviceId> =
                pg.replicas.iter().filter(|device| pg.in_sync.iter().all(|member| member.device != **device)).collect();
            if !is_primary || joiners.is_empty() || !joiners.iter().all(|device| map.devices[*device].alive) {
                continue;
            }
            let mut in_sync: Vec<Member> =
                pg.in_sync.iter().map(|m| member(m.device.get(), m.sds.get(), m.incarnation.get())).collect();
            in_sync.extend(joiners.iter().map(|device| {
                let device = &map.devices[*device];
                member(device.id.get(), device.sds.get(), device.incarnation.get())
            }));
            proposals.push(PgProposal {
                pg: Some(PgId { pool_id: pg.pg.pool.get(), index: pg.pg.index.get() }),
                expected_epoch: pg.epoch.get(),
                in_sync,
                ..Default::default()
            });
        }
        done += proposals.len();
        server.propose(cluster, proposals).await;
    }
    done
}

fn member(device_id: u32, sds_id: u32, incarnation: u64) -> Member {
    Member { device_id, sds_id, incarnation }
}

fn has_replicas(map: &ClusterMap, sds: u32) -> bool {
    map.pgs.values().any(|pg| pg.replicas.iter().any(|device| map.devices[device].sds.get() == sds))
}

/// Kills the last server, with a rebuild delay of an hour. Returns its id and the waiting rebuild.
async fn kill_last_server(cluster: &Cluster, sds: &mut Vec<FakeSds>) -> (u32, RebuildRow) {
    set_delay(cluster, HOUR_MS).await;
    let dead = sds.remove(3);
    let gone = dead.id;
    dead.kill();
    let map = sds[0].wait_for_map(|map| map.pgs.values().any(|pg| pg.in_sync.len() == 1)).await;
    let [row] = rebuilds(cluster).await.try_into().unwrap();
    // A replica on the dead server cannot be replaced until its primary has activated a configuration without it
    // (safety rule S11).
    for server in sds.iter() {
        server.activate(cluster, &map).await;
    }
    (gone, row)
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_of_a_dead_server_are_rebuilt_on_other_servers() {
    let (cluster, mut sds) = four_servers(1).await;
    let (gone, row) = kill_last_server(&cluster, &mut sds).await;
    assert_eq!(row.state, "waiting");
    assert!(row.waits_for[0].starts_with("server s4 is down; rebuild on other devices starts in"), "{row:?}");

    set_delay(&cluster, 200).await;
    let map = sds[0].wait_for_map(|map| !has_replicas(map, gone)).await;
    for pg in map.pgs.values() {
        assert_eq!(pg.replicas.iter().collect::<BTreeSet<_>>().len(), 2, "{pg:?}");
        assert!(pg.primary.is_some());
    }
    let [running] = rebuilds(&cluster).await.try_into().unwrap();
    assert_eq!((running.id, running.state.as_str(), running.groups_left), (row.id, "running", row.groups_left));
    assert_eq!(complete_resyncs(&cluster, &sds, &map).await as u64, row.groups_left);
    let [done] = rebuilds(&cluster).await.try_into().unwrap();
    assert_eq!((done.id, done.state.as_str(), done.groups_done), (row.id, "done", row.groups_left));

    // The failed server returns after the rebuild and no longer has any replicas.
    let back = FakeSds::start(&cluster, 4, 2).await;
    // A watcher may first receive a map from before the server's registration.
    let here = |map: &ClusterMap| map.devices.values().any(|device| device.alive && device.incarnation.get() == 2);
    let map = back.wait_for_map(here).await;
    assert!(!has_replicas(&map, gone) && map.pgs.values().all(|pg| pg.in_sync.len() == 2), "{:?}", map.pgs);
    assert_eq!(rebuilds(&cluster).await.len(), 1, "nothing is missing");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_continues_the_rebuild() {
    let (cluster, mut sds) = four_servers(3).await;
    let (gone, row) = kill_last_server(&cluster, &mut sds).await;

    // The server went down under one leader; the next assigns replica targets, and a third sees the resync complete.
    let stopped = cluster.stop_leader().await;
    set_delay(&cluster, 200).await;
    let map = sds[0].wait_for_map(|map| !has_replicas(map, gone)).await;
    cluster.restart(stopped);
    cluster.stop_leader().await;
    let epochs: Vec<_> = map.pgs.values().map(|pg| pg.epoch).collect();
    assert_eq!(complete_resyncs(&cluster, &sds, &map).await as u64, row.groups_left);
    let map = sds[0].wait_for_map(|map| !map.pgs.is_empty() && map.pgs.values().all(|pg| pg.in_sync.len() == 2)).await;
    let raised = map.pgs.values().zip(epochs).filter(|(pg, before)| pg.epoch > *before).count();
    assert_eq!(raised as u64, row.groups_left, "nothing moved twice");
    let [done] = rebuilds(&cluster).await.try_into().unwrap();
    assert_eq!((done.id, done.state.as_str()), (row.id, "done"));
    cluster.stop().await;
}
