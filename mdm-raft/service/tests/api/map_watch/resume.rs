//! Watching the cluster map from any member, and resuming across members and leaders.

use std::time::Duration;

use pflex_common::net::{Dial as _, TlsContext};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    pb::{MapUpdate, WatchRequest, map_client::MapClient, watch_reply::Event},
};

use crate::testing::{
    fake_sds::FakeSds,
    mdm_cluster::{Cluster, GIB},
};

#[tokio::test(flavor = "multi_thread")]
async fn watchers_get_a_full_map_then_each_change_and_can_resume() {
    let cluster = Cluster::start(3).await;
    cluster.create_pool("p", 8).await;
    let api = cluster.members.lock().unwrap()[0].api();
    let watch = |from_revision| {
        let mut client = MapClient::new(api.channel(&TlsContext::plaintext()));
        let request = WatchRequest { from_revision, ..Default::default() };
        async move { client.watch(request).await.map(tonic::Response::into_inner) }
    };
    let mut stream = watch(0).await.unwrap();
    let Some(Event::Full(full)) = stream.message().await.unwrap().unwrap().event else { panic!("no full map") };
    assert_eq!(full.pools.len(), 1);

    cluster.create_domain("e").await.unwrap();
    let update = loop {
        let reply = stream.message().await.unwrap().unwrap();
        assert!(!matches!(reply.event, Some(Event::Full(_))), "a second full map");
        let is_it = |update: &MapUpdate| update.domains.iter().any(|domain| domain.name == "e");
        if let Some(update) = reply.updates.into_iter().find(is_it) {
            break update;
        }
    };
    assert!(update.revision > full.revision);

    // A resumed cluster map watch gets the missed updates and no full map.
    let mut resumed = watch(full.revision).await.unwrap();
    let again = loop {
        let reply = resumed.message().await.unwrap().unwrap();
        assert!(!matches!(reply.event, Some(Event::Full(_))), "the ring still had the updates");
        if let Some(last) = reply.updates.last().filter(|last| last.revision >= update.revision) {
            break last.clone();
        }
    };
    assert_eq!(again, update);
    let ahead = watch(u64::MAX).await.unwrap_err();
    assert_eq!(grpc_error_status::reason(&ahead), Some(Reason::Behind), "never back in time (S18)");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_sees_changes_across_a_leader_change() {
    let cluster = Cluster::start(3).await;
    cluster.create_pool("p", 8).await;
    let one = FakeSds::create(&cluster, 1).await;
    let _two = FakeSds::create(&cluster, 2).await;
    one.wait_for_map(|map| map.pgs.len() == 8).await;
    cluster.stop_leader().await;
    cluster.create_volume("v", GIB).await.unwrap();
    let map = one.wait_for_map(|map| map.volume_named("v").is_some()).await;
    assert_eq!(map.pgs.len(), 8);
    assert!(map.pgs.values().all(|pg| pg.in_sync.len() == 2), "a leader change marks no server down");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_ends_only_when_its_member_loses_quorum_contact() {
    let cluster = Cluster::start(3).await;
    let leader = usize::try_from(cluster.status().await.leader).unwrap() - 1;
    let mut streams = Vec::new();
    for member in [leader, (leader + 1) % 3] {
        let api = cluster.members.lock().unwrap()[member].api();
        streams.push(
            MapClient::new(api.channel(&TlsContext::plaintext()))
                .watch(WatchRequest::default())
                .await
                .unwrap()
                .into_inner(),
        );
    }
    // An idle cluster with a quorum keeps its watches open. Five progress messages take over four seconds.
    for stream in &mut streams {
        let mut progress = 0;
        while progress < 5 {
            if let Some(Event::Progress(_)) = stream.message().await.unwrap().unwrap().event {
                progress += 1;
            }
        }
    }
    // Stop the leader, then another member, so that the last one loses its quorum.
    let mut members = std::mem::take(&mut *cluster.members.lock().unwrap());
    members[(leader + 2) % 3].stop().await;
    members[leader].stop().await;
    let mut alone = streams.pop().unwrap();
    let end = tokio::time::timeout(Duration::from_secs(10), async {
        loop {
            if let Err(end) = alone.message().await {
                return end;
            }
        }
    });
    let end = end.await.expect("it ends");
    assert_eq!((grpc_error_status::reason(&end), end.code()), (Some(Reason::NoQuorum), tonic::Code::Unavailable));
    let api = members[(leader + 1) % 3].api();
    let again = MapClient::new(api.channel(&TlsContext::plaintext())).watch(WatchRequest::default()).await.unwrap_err();
    assert_eq!(grpc_error_status::reason(&again), Some(Reason::NoQuorum));
    members[(leader + 1) % 3].stop().await;
}

/// The other three may have elected a new leader, so that the follower's map would stay outdated for good.
#[tokio::test(flavor = "multi_thread")]
async fn a_watch_ends_when_its_member_follows_a_leader_without_a_quorum() {
    let cluster = Cluster::start(5).await;
    let leader = usize::try_from(cluster.status().await.leader).unwrap() - 1;
    let mut members = std::mem::take(&mut *cluster.members.lock().unwrap());
    members.rotate_left(leader);
    let mut follower = MapClient::new(members[1].api().channel(&TlsContext::plaintext()));
    let mut stream = follower.watch(WatchRequest::default()).await.unwrap().into_inner();
    members[2..].iter().for_each(|member| member.fault_injector.partition());

    let end = tokio::time::timeout(Duration::from_secs(20), async {
        loop {
            if let Err(end) = stream.message().await {
                return end;
            }
        }
    });
    assert_eq!(grpc_error_status::reason(&end.await.expect("the watch ends")), Some(Reason::NoQuorum));
    // The leader's heartbeats pause and resume every two seconds.
    for _ in 0..20 {
        let refusal = follower.watch(WatchRequest::default()).await.expect_err("the follower refuses watches");
        assert_eq!(grpc_error_status::reason(&refusal), Some(Reason::NoQuorum));
        tokio::time::sleep(Duration::from_millis(250)).await;
    }

    members[2..].iter().for_each(|member| member.fault_injector.heal());
    let accepted = tokio::time::timeout(Duration::from_secs(20), async {
        while follower.watch(WatchRequest::default()).await.is_err() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
    accepted.await.expect("the follower serves watches again");
    for member in &mut members {
        member.stop().await;
    }
}
