//! Two Kubernetes clusters and a Proxmox cluster on one pflex cluster, each with the key of its own project.

use pflex_csi::pb::{GetCapacityRequest, ListVolumesRequest, volume_capability::access_mode::Mode};
use tonic::Code;

use super::Team;
use crate::{
    attach::host::Host,
    csi::controller::driver::{Driver, MIB, call, refused, request, restore},
};

#[tokio::test]
async fn two_csi_controllers_and_proxmox_share_a_cluster() {
    let Some(host) = Host::start("--mdm 1 --sds 2 --sdc 4") else { return };
    let [prod, test] = [("prod", "sdc3"), ("test", "sdc4")].map(|(project, client)| {
        let team = Team::create(&host, &format!("{project} --quota 64MiB"));
        let file = host.home().join(project);
        host.expect(0, &format!("project assign {project} sdc {client}"));
        std::fs::write(&file, team.key).unwrap();
        Driver::start_with(&host, 1, Some(file), None)
    });

    let own = prod.volume("pvc-1").await;
    let other = test.volume("pvc-2").await;
    let snapshot = prod.snapshot("snapshot-1", &own).await.unwrap().snapshot_id;
    prod.create(restore("pvc-3", 8 * MIB, &snapshot)).await.unwrap();
    prod.publish(&own, "sdc3", Mode::SingleNodeWriter).await.unwrap();
    assert_eq!(call!(prod.get_capacity(GetCapacityRequest {})).unwrap().available_capacity, 48 * MIB);
    refused(prod.create(request("pvc-4", 56 * MIB)).await, Code::ResourceExhausted, "quota of 64");

    crate::proxmox::run_on(&host, "project.t");

    let listed = call!(test.list_volumes(ListVolumesRequest {})).unwrap().entries;
    assert_eq!(listed.iter().map(|entry| &entry.volume.as_ref().unwrap().volume_id).collect::<Vec<_>>(), [&other]);
    refused(test.publish(&own, "sdc4", Mode::SingleNodeWriter).await, Code::NotFound, "");
    refused(test.publish(&other, "sdc3", Mode::SingleNodeWriter).await, Code::NotFound, "");
    refused(test.create(restore("pvc-5", 8 * MIB, &snapshot)).await, Code::NotFound, "");
    refused(test.create(request("pvc-1", 8 * MIB)).await, Code::Aborted, "already in use");
    test.unpublish(&own, "sdc3").await.unwrap();
    test.delete(&own).await.unwrap();
    assert_eq!(host.json("volume show pvc-1 -o json")["mapped_to"][0], "sdc3");

    // A node outside the project is not reported as fenced.
    host.expect(0, "volume map pvc-2 sdc2");
    for node in ["sdc2", ""] {
        refused(test.unpublish(&other, node).await, Code::PermissionDenied, "outside the project");
    }
    test.unpublish(&other, "sdc4").await.unwrap();
}

#[test]
fn a_join_token_gives_no_way_to_the_volumes_of_others() {
    let cluster = crate::kit::Cluster::start();
    cluster.expect(0, "cluster authority rotate");
    let shop = Team::create(&cluster, "shop");
    let bank = Team::create(&cluster, "bank");
    let token = "cluster join-token create --role sdc -o name --name";
    shop.ok("sdc add node1");
    bank.refused(&format!("{token} node1 --replace"), 4, "outside this project");
    cluster.expect(0, "volume create shared --size 4MiB");
    cluster.expect(0, "volume map shared node1");
    shop.refused(&format!("{token} node1 --replace"), 4, "volumes outside its project");
    bank.refused("cluster join-token create --role sds", 5, "only a client");
}
