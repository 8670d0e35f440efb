//! A full pool refuses new volumes and growth, but not the calls that free space or repeat an earlier one.

use pflex_csi::pb::{volume_capability::access_mode::Mode, *};
use pflex_jepsen::nbd::NbdClient;
use tonic::Code;

use super::driver::*;
use crate::kit::{Cluster, io};

/// Too large for the spare space that a full pool still grants to small writes.
const LARGE_WRITE: usize = 512 << 10;

#[tokio::test]
async fn a_full_pool_refuses_new_volumes_until_one_is_deleted() {
    let cluster = Cluster::start();
    let driver = Driver::start(&cluster, 1);
    let small = driver.volume("small").await;
    let filler = driver.create(request("filler", GIB)).await.unwrap().volume_id;
    driver.publish(&filler, "sdc1", Mode::SingleNodeWriter).await.unwrap();
    let mut disk = io::eventually("the export", || NbdClient::open(cluster.at(8005), "filler", io::TIMEOUT).ok());
    let data = vec![1; LARGE_WRITE];
    let writer = std::thread::spawn(move || (0..1_024).try_for_each(|chunk| disk.write(chunk * io::MIB, &data, false)));
    let is_full = |status: &serde_json::Value| status["reasons"].to_string().contains("it is full");
    io::wait_for_json(&cluster, "status", is_full);

    let code = Code::ResourceExhausted;
    let words = "pool default is full";
    let expand = async |required_bytes| {
        let capacity_range = Some(CapacityRange { required_bytes, limit_bytes: 0 });
        call!(
            driver.controller_expand_volume(ControllerExpandVolumeRequest { volume_id: small.clone(), capacity_range })
        )
    };
    refused(driver.create(request("new", 8 * MIB)).await, code, words);
    refused(driver.create(clone("new", 8 * MIB, &small)).await, code, words);
    refused(expand(16 * MIB).await, Code::OutOfRange, words);
    assert!(!exists(&cluster, "new"));
    assert_eq!(call!(driver.get_capacity(GetCapacityRequest {})).unwrap().available_capacity, 0);
    let condition = driver.status(&small).await.unwrap().volume_condition.unwrap();
    assert!(condition.abnormal && condition.message.contains(words), "{condition:?}");
    assert_eq!(driver.volume("small").await, small);
    assert_eq!(expand(8 * MIB).await.unwrap().capacity_bytes, 8 * MIB);

    // The write that waits for space must not delay the fence.
    tokio::time::timeout(super::fencing::PROMPTLY, driver.unpublish(&filler, "sdc1")).await.unwrap().unwrap();
    writer.join().unwrap().unwrap_err();
    driver.delete(&filler).await.unwrap();
    super::fencing::wait_for_condition(&driver, &small, false).await;
    driver.volume("new").await;
}
