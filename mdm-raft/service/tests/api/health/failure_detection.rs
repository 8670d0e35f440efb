//! Failure detection of servers, from their heartbeat streams to the cluster map.

use std::time::{Duration, Instant};

use pflex_proto::pb::{Member, PgId, PgProposal, ReconfigureRequest, placement_client::PlacementClient};

use crate::testing::{
    fake_sds::FakeSds,
    mdm_cluster::{Cluster, GIB, TIMEOUT},
};

async fn three_servers(members: u64) -> (Cluster, [FakeSds; 3]) {
    let cluster = Cluster::start(members).await;
    cluster.postpone_balancing().await;
    cluster.create_pool("p", 8).await;
    let sds =
        [FakeSds::create(&cluster, 1).await, FakeSds::create(&cluster, 2).await, FakeSds::create(&cluster, 3).await];
    cluster.create_volume("v", GIB).await.unwrap();
    (cluster, sds)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_process_is_proven_dead_and_rejoins_as_a_new_incarnation() {
    let (cluster, [one, two, _three]) = three_servers(3).await;
    let dead = one.id;
    let stamp = *two.stamp.clone().wait_for(|stamp| stamp.0 > 0).await.unwrap();
    // Longer than the wait for the map, so that only the refused port can explain the verdict.
    cluster.set("liveness.silence_ms", 60_000).await;
    // The leader probes a port only after a heartbeat stream has ended.
    one.stamp.clone().wait_for(|stamp| stamp.0 > 0).await.unwrap();
    one.kill();
    let map = two.wait_for_map(|map| map.sds.values().any(|sds| sds.id.get() == dead && !sds.alive)).await;
    assert!(map.pgs.values().all(|pg| pg.primary.is_some() && pg.in_sync.iter().all(|m| m.sds.get() != dead)));
    two.stamp.clone().wait_for(|now| now.0 > stamp.0).await.expect("log time goes on");
    assert_eq!(cluster.status().await.health, "degraded");

    // The server returns, and the primary of one of its PGs adds its replica back to the in-sync set.
    let one = FakeSds::start(&cluster, 1, 2).await;
    let map = two.wait_for_map(|map| map.sds.values().all(|sds| sds.alive)).await;
    let pg = map
        .pgs
        .values()
        .find(|pg| pg.in_sync.len() == 1 && pg.in_sync[0].sds.get() == two.id)
        .expect("server 2 is the only in-sync replica of some PGs");
    two.activate(&cluster, &map).await;
    let mut in_sync: Vec<Member> = pg.in_sync.iter().map(|m| member(m.device.get(), m.sds.get(), 1)).collect();
    in_sync.push(member(1, one.id, 2));
    let proposal = PgProposal {
        pg: Some(PgId { pool_id: pg.pg.pool.get(), index: pg.pg.index.get() }),
        expected_epoch: pg.epoch.get(),
        in_sync,
        ..Default::default()
    };
    let process_id = two.process.clone();
    let sds_id = two.id;
    let message =
        ReconfigureRequest { request: None, sds_id, process_id, proposals: vec![proposal], links: Vec::new() };
    let reply = cluster.client.read(TIMEOUT, |connection| {
        let message = message.clone();
        async move { PlacementClient::new(connection).reconfigure(message).await }
    });
    let results = reply.await.unwrap().results;
    assert!(results[0].accepted, "{}", results[0].why);
    let id = pg.pg;
    let epoch = pg.epoch;
    two.wait_for_map(|map| map.pgs[&id].in_sync.len() == 2 && map.pgs[&id].epoch > epoch).await;
    cluster.stop().await;
}

fn member(device_id: u32, sds_id: u32, incarnation: u64) -> Member {
    Member { device_id, sds_id, incarnation }
}

#[tokio::test(flavor = "multi_thread")]
async fn heartbeats_time_out_after_three_seconds_and_the_same_process_returns() {
    let (cluster, [one, two, _three]) = three_servers(1).await;
    two.wait_for_map(|map| map.sds.len() == 3 && map.sds.values().all(|sds| sds.alive)).await;
    let silent = Instant::now();
    one.behavior.send_modify(|behavior| behavior.silent = true);
    two.wait_for_map(|map| map.sds.values().any(|sds| sds.id.get() == one.id && !sds.alive)).await;
    let took = silent.elapsed();
    assert!(took > Duration::from_millis(2_500), "an open connection is no proof of death: {took:?}");
    one.behavior.send_modify(|behavior| behavior.silent = false);
    two.wait_for_map(|map| map.sds.values().all(|sds| sds.alive)).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_device_leaves_its_pgs_and_its_server_stays_active() {
    let (cluster, [one, two, _three]) = three_servers(1).await;
    one.behavior.send_modify(|behavior| behavior.device_failed = true);
    let map = two
        .wait_for_map(|map| {
            !map.pgs.is_empty() && map.pgs.values().all(|pg| pg.in_sync.iter().all(|m| m.sds.get() != one.id))
        })
        .await;
    assert!(!map.sds.is_empty());
    assert!(map.sds.values().all(|sds| sds.alive));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_declares_no_server_down() {
    let (cluster, [one, _two, _three]) = three_servers(3).await;
    let epochs = |map: &pflex_common::map::ClusterMap| map.pgs.values().map(|pg| pg.epoch).max();
    // Wait for the volume, which was created after all placement: an older map may predate the third server.
    let before = epochs(&*one.wait_for_map(|map| map.volumes.len() == 1).await);
    let term = one.stamp.clone().wait_for(|stamp| stamp.1 > 0).await.unwrap().1;
    cluster.stop_leader().await;
    // Wait well past the new leader's grace period, by when a wrong failure verdict would have been made.
    let deadline = Instant::now() + Duration::from_secs(4);
    let mut stamp = one.stamp.clone();
    while Instant::now() < deadline {
        stamp.changed().await.unwrap();
    }
    assert!(stamp.borrow().1 > term, "another leader stamps now");
    assert_eq!(epochs(&*one.wait_for_map(|_| true).await), before, "no PG was reconfigured");
    cluster.stop().await;
}
