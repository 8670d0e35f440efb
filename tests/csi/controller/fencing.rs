//! A frozen server may accept the IO of an unpublished node, until it thaws or 70 s have passed. Fencing waits for
//! that only while the server has an in-sync or fallback replica.

use std::{fmt::Debug, thread, time::Duration};

use pflex_admin::{mdm_read, pb};
use pflex_csi::pb::volume_capability::access_mode::Mode;
use pflex_jepsen::nbd::NbdClient;
use rustix::process::Signal;
use tokio::time::{sleep, timeout};

use super::driver::*;
use crate::kit::{Cluster, io};

/// The label in which the driver of release 0.4.0 records a revocation.
const FENCE: &str = "csi.fence";
/// Longer than one wait of the MDM for the servers. On a slow machine a call that must not return only takes longer.
const OBSERVATION: Duration = Duration::from_secs(2);
/// Generous, yet less than a whole wait for the tokens to expire.
pub(super) const PROMPTLY: Duration = Duration::from_secs(45);
/// Enough chunks that each of two servers is the primary of several.
const CHUNKS: u64 = 32;

pub(super) async fn recorded_deadline(cluster: &Cluster, volume: &str) -> Option<u64> {
    let admin = cluster.admin();
    let request = pb::ListRequest { stale: false, name: volume.to_owned(), brief: false };
    let volume = mdm_read!(admin, Admin.list_volumes(request)).unwrap().volumes.remove(0);
    let old = admin.attributes(pb::EntityKind::Volume, volume.id).await.unwrap().csi_fence;
    volume.revocations.first().map(|it| it.until_log_ms).or_else(|| old?.parse().ok())
}

/// Abandons a call after checking that it waits for the fence of `volume`. Returns the deadline that it has recorded.
async fn expect_to_wait(cluster: &Cluster, volume: &str, call: impl Future<Output: Debug>) -> u64 {
    let observation = async {
        loop {
            sleep(OBSERVATION).await;
            if let Some(deadline) = recorded_deadline(cluster, volume).await {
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

pub(super) async fn wait_for_condition(driver: &Driver, id: &str, abnormal: bool) -> String {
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
async fn unpublish_waits_for_a_frozen_server_with_the_only_copy_also_in_a_new_driver() {
    let cluster = Cluster::start();
    let mode = Mode::SingleNodeWriter;
    cluster.expect(0, "sdc add sdc2");
    cluster.expect(0, "pool set-copies default 1 --yes --wait");
    // The first terms may name only the server that is frozen below, and count until it has reported later ones.
    io::wait_for_grace(&cluster);
    let driver = Driver::start(&cluster, 1);
    let id = driver.volume("db").await;
    let other = driver.volume("other").await;
    let all_labels: String = (0..16).map(|n| format!(" k{n}=v")).collect();
    cluster.expect(0, &format!("label set volume db{all_labels}"));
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
    // This deadline stands for a revocation before the cluster began, for which no grace can be judged.
    cluster.expect(0, "settings set grace.length_s=0");
    let soon = deadline - 60_000;
    cluster.expect(0, &format!("label set volume other {FENCE}={soon}"));
    timeout(PROMPTLY, driver.unpublish(&other, "sdc2")).await.unwrap().unwrap();
    assert_eq!(recorded_deadline(&cluster, "other").await, None);

    // An older driver was killed between an unmap and recording its deadline.
    let interrupted = driver.volume("interrupted").await;
    cluster.expect(0, &format!("label set volume interrupted {FENCE}=unmapping"));
    assert!(expect_to_wait(&cluster, "interrupted", driver.unpublish(&interrupted, "sdc1")).await > deadline);

    cluster.signal("sds2", Signal::CONT);
    timeout(PROMPTLY, driver.unpublish(&interrupted, "sdc1")).await.unwrap().unwrap();
    driver.unpublish(&id, "sdc1").await.unwrap();
    assert_eq!(recorded_deadline(&cluster, "db").await, None);
    driver.publish(&id, "sdc2", mode).await.unwrap();
}

/// Opens the volume `db` on the client with this number.
fn open(cluster: &Cluster, client: u16) -> NbdClient {
    io::eventually("the export", || NbdClient::open(cluster.at(7995 + 10 * client), "db", io::TIMEOUT).ok())
}

/// Returns the first block of each chunk.
fn content(disk: &mut NbdClient) -> Vec<Vec<u8>> {
    let read = |chunk| {
        let mut block = io::block(0);
        disk.read(chunk * io::MIB, &mut block).unwrap();
        block
    };
    (0..CHUNKS).map(read).collect()
}

#[tokio::test]
async fn unpublish_does_not_wait_for_a_replaced_server_whose_late_writes_are_undone() {
    let cluster = Cluster::start_with("--mdm 1 --sds 2 --sdc 2");
    let mode = Mode::SingleNodeWriter;
    let initial = io::block(1);
    let late = io::block(2);
    let new = io::block(3);
    let driver = Driver::start(&cluster, 1);
    let id = driver.create(request("db", GIB)).await.unwrap().volume_id;
    driver.publish(&id, "sdc1", mode).await.unwrap();
    let mut idle = open(&cluster, 1);
    (0..CHUNKS).for_each(|chunk| idle.write(chunk * io::MIB, &initial, true).unwrap());
    let connections: Vec<_> = (0..CHUNKS).map(|_| open(&cluster, 1)).collect();
    wait_for_condition(&driver, &id, false).await;

    // The node of sdc1 and sds2 freezes with writes in flight. The MDM pauses, so that none is resent to sds1 first.
    cluster.signal("mdm1", Signal::STOP);
    cluster.signal("sds2", Signal::STOP);
    let write = |(chunk, mut disk): (u64, NbdClient)| {
        let late = late.clone();
        thread::spawn(move || disk.write(chunk * io::MIB, &late, true))
    };
    let writes: Vec<_> = (0..).zip(connections).map(write).collect();
    sleep(Duration::from_millis(500)).await;
    cluster.signal("sdc1", Signal::STOP);
    cluster.signal("mdm1", Signal::CONT);

    timeout(PROMPTLY, driver.unpublish(&id, "sdc1")).await.unwrap().unwrap();
    assert_eq!(recorded_deadline(&cluster, "db").await, None);
    driver.publish(&id, "sdc2", mode).await.unwrap();
    let mut disk = open(&cluster, 2);
    let mut expected = content(&mut disk);
    let held: Vec<_> = (0..expected.len()).filter(|chunk| expected[*chunk] == initial).collect();
    assert!(held.len() > 1, "sds2 is the primary of some chunks");
    // The resync must undo the late writes both in chunks that were written since and in the others.
    disk.write(held[0] as u64 * io::MIB, &new, true).unwrap();
    expected[held[0]] = new;

    cluster.signal("sds2", Signal::CONT);
    cluster.signal("sdc1", Signal::CONT);
    let outcomes: Vec<_> = writes.into_iter().map(|write| write.join().unwrap()).collect();
    assert!(held.iter().all(|chunk| outcomes[*chunk].is_err()), "{outcomes:?}");
    idle.write(0, &late, true).unwrap_err();
    wait_for_condition(&driver, &id, false).await;
    assert!(content(&mut disk) == expected, "the volume changed after the fence");
    cluster.kill("sds1");
    assert!(content(&mut disk) == expected, "the replica on sds2 differs");
}

#[test]
fn the_driver_waits_as_long_as_the_mdm_would() {
    assert_eq!(pflex_admin::mapping::REVOKED_WITHIN_MS, pflex_mdm_core::state::limits::REVOKED_WITHIN_MS);
}
