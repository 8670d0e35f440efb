//! The leader's reaction to servers that report a bad link (safety rule S40).

use pflex_proto::{
    health::Code,
    pb::{ComponentKind, LinkReport, LinkState, LinksRequest, PgProposal, ReconfigureRequest},
    pg_config::PgConfig,
    rpc,
};

use crate::testing::{
    fake_sds::FakeSds,
    mdm_cluster::{Cluster, GIB, TIMEOUT},
};

pub(crate) fn link_down(to: u32) -> LinkReport {
    let kind = ComponentKind::Sds.into();
    let state = LinkState::Down.into();
    LinkReport { kind, id: to.into(), state, for_ms: 60_000, troubled: true, probes: 4, lost: 4, ..Default::default() }
}

async fn three_servers() -> (Cluster, [FakeSds; 3]) {
    let cluster = Cluster::start(1).await;
    cluster.postpone_balancing().await;
    cluster.set("liveness.silence_ms", 60_000).await;
    cluster.create_pool("p", 16).await;
    let servers =
        [FakeSds::create(&cluster, 1).await, FakeSds::create(&cluster, 2).await, FakeSds::create(&cluster, 3).await];
    cluster.create_volume("v", GIB).await.unwrap();
    for server in &servers {
        // The pool is placed again until its first volume exists.
        server.wait_for_map(|map| map.volume_named("v").is_some()).await;
    }
    (cluster, servers)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_misses_both_others_is_kept_down_and_named_until_its_links_work() {
    let (cluster, [one, two, three]) = three_servers().await;
    cluster.set("readmission.most_ms", 0).await;
    one.behavior.send_modify(|it| it.cannot_reach = Some([two.id, three.id]));
    let map = two.wait_for_map(|map| map.sds.values().any(|sds| !sds.alive)).await;
    assert_eq!(map.sds.values().filter(|sds| !sds.alive).map(|sds| sds.id.get()).collect::<Vec<_>>(), [one.id]);
    let name = map.sds.values().find(|sds| !sds.alive).unwrap().name.clone();
    let status = cluster.status().await;
    let named: Vec<_> = status.reasons.iter().filter(|it| it.known_code() == Some(Code::LinkDown)).collect();
    assert!(matches!(named[..], [one] if one.object == format!("sds {name}")), "{named:?}");
    let links = cluster.client.call(TIMEOUT, rpc::Insight::links, &LinksRequest { name, limit: 1 }).await.unwrap();
    assert_eq!((links.total, links.links.len(), links.links[0].state_label()), (2, 1, "down"));
    let unknown = LinksRequest { name: "unknown".to_owned(), limit: 0 };
    let unknown = cluster.client.call(TIMEOUT, rpc::Insight::links, &unknown).await.unwrap_err();
    assert_eq!(unknown.reason(), Some(pflex_proto::grpc_error_status::Reason::NotFound));

    one.behavior.send_modify(|it| it.cannot_reach = None);
    two.wait_for_map(|map| map.sds.values().all(|sds| sds.alive)).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_eviction_over_a_bad_link_is_deferred_and_the_others_of_its_batch_are_decided() {
    let (cluster, [one, two, three]) = three_servers().await;
    let map = one.wait_for_map(|_| true).await;
    one.activate(&cluster, &map).await;
    let evict = |pg: &PgConfig| {
        let own = pg.primary_member().filter(|primary| primary.sds.get() == one.id)?;
        let other = pg.in_sync.iter().find(|member| **member != own)?;
        let in_sync = vec![own.into()];
        let unheard_device_id = other.device.get();
        let expected_epoch = pg.epoch.get();
        let pg = Some(pg.pg.into());
        Some((other.sds.get(), PgProposal { pg, expected_epoch, in_sync, unheard_device_id, ..Default::default() }))
    };
    let (targets, mut proposals): (Vec<_>, Vec<_>) = map.pgs.values().filter_map(|pg| evict(pg)).unzip();
    assert!(targets.contains(&two.id) && targets.contains(&three.id), "{targets:?}");
    // A replica that cannot apply a write is no matter of links.
    proposals.iter_mut().zip(&targets).filter(|(_, to)| **to == three.id).for_each(|(it, _)| it.unheard_device_id = 0);
    let sds_id = one.id;
    let process_id = one.process.clone();
    let links = vec![link_down(two.id)];
    let request = ReconfigureRequest { request: None, sds_id, process_id, proposals: proposals.clone(), links };
    let results = cluster.client.call(TIMEOUT, rpc::Placement::reconfigure, &request).await.unwrap().results;
    let decided: Vec<_> = results.iter().map(|it| (it.current.as_ref().unwrap().id, it.accepted)).collect();
    assert_eq!(decided, proposals.iter().zip(&targets).map(|(it, to)| (it.pg, *to == three.id)).collect::<Vec<_>>());
    cluster.stop().await;
}
