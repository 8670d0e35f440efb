//! A frozen server may accept the IO of an unpublished node, until it thaws or 70 s have passed.

use std::{fmt::Debug, time::Duration};

use pflex_csi::pb::volume_capability::access_mode::Mode;
use rustix::process::Signal;
use tokio::time::{sleep, timeout};

use super::driver::*;
use crate::kit::{Cluster, io};

const FENCE: &str = "csi.fence";
/// Longer than one wait of the MDM for the servers. On a slow machine a call that must not return only takes longer.
const OBSERVATION: Duration = Duration::from_secs(2);
/// Generous, yet less than a whole wait for the tokens to expire.
const PROMPTLY: Duration = Duration::from_secs(45);

/// Abandons a call after checking that it waits for the fence of `volume`. Returns the deadline that it has recorded.
async fn expect_to_wait(cluster: &Cluster, volume: &str, call: impl Future<Output: Debug>) -> u64 {
    let observation = async {
        loop {
            sleep(OBSERVATION).await;
            if let Some(deadline) = label(cluster, volume, FENCE).and_then(|value| value.parse().ok()) {
                return deadline;
            }
        }
    };
    tokio::select! {
        biased;
        result = call => panic!("the call for {volume} returned while a server was frozen: {result:?}"),
        deadline = timeout(io::TIMEOUT, observation) => deadline.unwrap(),
    }
}

async fn wait_for_condition(driver: &Driver, id: &str, abnormal: bool) -> String {
    let polling = async {
        loop {
            let condition = driver.status(id).await.unwrap().volume_condition.unwrap();
            if condition.abnormal == abnormal {
                return condition.message;
            }
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(io::TIMEOUT, polling).await.unwrap()
}

#[tokio::test]
async fn unpublish_waits_for_a_frozen_server_also_in_a_new_driver() {
    let (cluster, mode) = (Cluster::start(), Mode::SingleNodeWriter);
    cluster.expect(0, "sdc add sdc2");
    let driver = Driver::start(&cluster, 1);
    let (id, other) = (driver.volume("db").await, driver.volume("other").await);
    driver.publish(&id, "sdc1", mode).await.unwrap();
    wait_for_condition(&driver, &id, false).await;

    cluster.signal("sds2", Signal::STOP);
    let deadline = expect_to_wait(&cluster, "db", driver.unpublish(&id, "sdc1")).await;
    assert!(driver.status(&id).await.unwrap().published_node_ids.is_empty());
    drop(driver);
    let driver = Driver::start(&cluster, 1);
    assert_eq!(expect_to_wait(&cluster, "db", driver.publish(&id, "sdc2", mode)).await, deadline);
    assert!(driver.status(&id).await.unwrap().published_node_ids.is_empty());
    drop(driver);
    let driver = Driver::start(&cluster, 1);
    assert_eq!(expect_to_wait(&cluster, "db", driver.unpublish(&id, "sdc1")).await, deadline);
    assert!(wait_for_condition(&driver, &id, true).await.contains("pool default"));

    // A volume without a fence does not wait for the server, and one with a fence only until its deadline.
    timeout(PROMPTLY, driver.publish(&other, "sdc1", mode)).await.unwrap().unwrap();
    let soon = deadline - 60_000;
    cluster.expect(0, &format!("label set volume other {FENCE}={soon}"));
    timeout(PROMPTLY, driver.unpublish(&other, "sdc2")).await.unwrap().unwrap();
    assert_eq!(label(&cluster, "other", FENCE), None);

    // A driver was killed between an unmap and recording its deadline.
    let interrupted = driver.volume("interrupted").await;
    cluster.expect(0, &format!("label set volume interrupted {FENCE}=unmapping"));
    assert!(expect_to_wait(&cluster, "interrupted", driver.unpublish(&interrupted, "sdc1")).await > deadline);

    cluster.signal("sds2", Signal::CONT);
    timeout(PROMPTLY, driver.unpublish(&interrupted, "sdc1")).await.unwrap().unwrap();
    driver.unpublish(&id, "sdc1").await.unwrap();
    assert_eq!(label(&cluster, "db", FENCE), None);
    driver.publish(&id, "sdc2", mode).await.unwrap();
}

#[test]
fn the_driver_waits_as_long_as_the_mdm_would() {
    assert_eq!(pflex_csi::controller::REVOKED_WITHIN_MS, pflex_mdm::state::object_limit_constants::REVOKED_WITHIN_MS);
}
