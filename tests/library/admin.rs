//! The example of `pflex-admin`.

#[allow(dead_code, reason = "its `main`")]
#[path = "../../crates/admin/examples/handover.rs"]
mod example;

use crate::kit::Cluster;

#[tokio::test]
async fn the_example_hands_a_volume_over() {
    let cluster = Cluster::start();
    cluster.expect(0, "sdc add other");
    example::hand_over(&cluster.at(8001).to_string(), "demo", "other").await.unwrap();
    assert_eq!(cluster.json("volume show demo -o json")["mapped_to"], serde_json::json!(["other"]));
}
