//! Publishing, unpublishing and limits.

use pflex_csi::pb::{volume_capability::access_mode::Mode, *};
use serde_json::{Value, json};
use tonic::Code;

use super::driver::*;
use crate::kit::Cluster;

pub(super) async fn a_single_node_volume_is_published_to_one_node(cluster: &Cluster, driver: &Driver) {
    let id = driver.volume("published").await;
    let writer = Mode::SingleNodeWriter;
    refused(driver.publish(&id, "", writer).await, Code::InvalidArgument, "node id");
    refused(driver.publish(&id, "sdc1", Mode::Unknown).await, Code::InvalidArgument, "access mode");
    refused(driver.publish(&id, "absent", writer).await, Code::NotFound, "no client absent");
    refused(driver.publish(&foreign(&id), "sdc1", writer).await, Code::NotFound, "another pflex cluster");
    for _ in 0..2 {
        assert_eq!(driver.publish(&id, "sdc1", writer).await.unwrap(), "false");
    }
    refused(driver.publish(&id, "sdc1", Mode::SingleNodeReaderOnly).await, Code::AlreadyExists, "read-write");
    for mode in [writer, Mode::SingleNodeSingleWriter, Mode::SingleNodeMultiWriter, Mode::MultiNodeSingleWriter] {
        refused(driver.publish(&id, "sdc2", mode).await, Code::FailedPrecondition, "to node sdc1");
    }
    refused(driver.delete(&id).await, Code::FailedPrecondition, "mapped to client sdc1");
    refused(driver.unpublish(&foreign(&id), "sdc1").await, Code::NotFound, "another pflex cluster");
    for (id, node) in [(id.as_str(), "sdc2"), (&id, "absent"), ("nonsense", "sdc1")] {
        driver.unpublish(id, node).await.unwrap();
    }
    assert_eq!(driver.status(&id).await.unwrap().published_node_ids, ["sdc1"]);

    driver.publish(&id, "sdc2", Mode::MultiNodeMultiWriter).await.unwrap();
    driver.unpublish(&id, "sdc1").await.unwrap();
    assert_eq!(driver.publish(&id, "sdc1", Mode::MultiNodeReaderOnly).await.unwrap(), "true");
    let mappings = show(cluster, "published")["mappings"].clone();
    assert_eq!([&mappings[0]["access"], &mappings[1]["access"]], ["ro", "rw"]);
    let listed = call!(driver.list_volumes(ListVolumesRequest {})).unwrap().entries.pop().unwrap();
    assert_eq!(listed.volume.unwrap().volume_id, id);
    assert_eq!(listed.status.unwrap().published_node_ids, ["sdc1", "sdc2"]);

    driver.unpublish(&id, "").await.unwrap();
    assert_eq!(super::fencing::recorded_deadline(cluster, "published").await, None);
    driver.delete(&id).await.unwrap();
    driver.unpublish(&id, "sdc1").await.unwrap();
}

pub(super) async fn limits_apply_to_present_and_future_mappings(cluster: &Cluster, driver: &Driver) {
    let class = with(&[("iopsLimit", "100"), ("bandwidthLimit", "50MiB")], request("limited", MIB));
    let wanted = CreateVolumeRequest { mutable_parameters: map(&[("iopsLimit", "200")]), ..class };
    let id = driver.create(wanted.clone()).await.unwrap().volume_id;
    let limits = |volume: &str| -> Vec<Value> {
        let limits = |mapping: &Value| json!([mapping["iops_limit"], mapping["bandwidth_limit_bytes"]]);
        show(cluster, volume)["mappings"].as_array().unwrap().iter().map(limits).collect()
    };
    let modify = async |id: &str, parameters: &[(&str, &str)]| {
        let volume_id = id.into();
        let mutable_parameters = map(parameters);
        call!(driver.controller_modify_volume(ControllerModifyVolumeRequest { volume_id, mutable_parameters }))
    };
    driver.publish(&id, "sdc1", Mode::MultiNodeMultiWriter).await.unwrap();
    assert_eq!(limits("limited"), [json!([200, 50 * MIB])]);
    modify(&id, &[("iopsLimit", "300")]).await.unwrap();
    assert_eq!(limits("limited"), [json!([300, 50 * MIB])]);
    modify(&id, &[("bandwidthLimit", "0")]).await.unwrap();
    refused(modify(&id, &[("iopsLimit", "1"), ("pool", "other")]).await, Code::InvalidArgument, "bandwidthLimit");
    refused(modify("nonsense", &[]).await, Code::NotFound, "does not exist");
    // A late repetition of the creation does not bring the first limits back.
    driver.create(wanted).await.unwrap();
    driver.publish(&id, "sdc2", Mode::MultiNodeMultiWriter).await.unwrap();
    assert_eq!(limits("limited"), [json!([300, null]), json!([300, null])]);

    let copy = driver.create(clone("unlimited", MIB, &id)).await.unwrap().volume_id;
    driver.publish(&copy, "sdc1", Mode::SingleNodeWriter).await.unwrap();
    assert_eq!(limits("unlimited"), [json!([null, null])]);
}
