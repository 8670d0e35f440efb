//! NVMe/TCP, the library and the CSI controller each read sealed data and change it.

use std::time::{Duration, Instant};

use pflex::{Client, Request};
use pflex_csi::pb::volume_capability::access_mode::Mode;
use pflex_proto::ids::ByteOffset;
use pflex_sdc::block::{ByteRange, Durability};

use super::fixture::*;
use crate::{
    csi::controller::driver::{Driver, restore},
    kit::{
        Cluster,
        io::{EXPIRED, MIB, TIMEOUT, wait_for_grace},
        volume_model::{Model, sample},
    },
    library::write_config,
    nvme::fabric::{Fabric, retrying},
};

#[test]
fn nvme_the_library_and_csi_work_on_sealed_data() {
    let fabric = Fabric::on(start_cluster("--erasure 2+1 --sds 3 --sdc 2", AT_ONCE));
    use_nvme(&fabric);
    use_library(&fabric.cluster);
    use_csi(&fabric.cluster);
}

#[test]
fn nvme_and_the_library_outlive_the_mdms() {
    let fabric = Fabric::on(start_cluster("--erasure 2+1 --sds 3 --sdc 2", AT_ONCE));
    let cluster = &fabric.cluster;
    cluster.expect(0, "sdc add app");
    cluster.expect(0, "volume map demo app");
    let client = Client::start(&write_config(cluster)).unwrap().wait(Some(TIMEOUT)).unwrap();
    let volume = client.open::<()>("demo").unwrap();
    let mut path = fabric.connect(1);
    // Each step changes sealed data, and writes to a new chunk.
    let mut step = |chunk: u64| {
        let data = sample(chunk, 2 * PIECE);
        for offset in [512, chunk * MIB] {
            retrying(|| path.io.write(1, offset, &data));
            assert!(retrying(|| path.io.read(1, offset, data.len())) == data);
            volume.execute(Request::Write(ByteOffset(offset), data.clone().into(), Durability::Stable)).unwrap();
            let read = volume.execute(Request::Read(ByteRange::new(offset, 2 * PIECE))).unwrap();
            assert!(read.pieces().collect::<Vec<_>>().concat() == data);
        }
    };
    step(1);
    wait_for_grace(cluster);
    cluster.kill("mdm1");
    let began = Instant::now();
    for chunk in (2..).take_while(|_| began.elapsed() < EXPIRED) {
        std::thread::sleep(Duration::from_secs(5));
        step(chunk);
    }
    cluster.up(0);
    step(1);
}

/// Leaves 2 MiB of coded data.
fn use_nvme(fabric: &Fabric) {
    let mut path = fabric.connect(1);
    let mut content = sample(1, 2 * MIB);
    for (at, chunk) in [0, MIB].into_iter().zip(content.chunks(MIB as usize)) {
        retrying(|| path.io.write(1, at, chunk));
    }
    wait_until_sealed(&fabric.cluster, "default", 2 * MIB..=2 * MIB);
    let changed = sample(2, PIECE);
    retrying(|| path.io.write(1, 512, &changed));
    content[512..][..changed.len()].copy_from_slice(&changed);
    for (at, chunk) in [0, MIB].into_iter().zip(content.chunks(MIB as usize)) {
        assert!(retrying(|| path.io.read(1, at, chunk.len())) == chunk, "the chunk at {at} differs");
    }
}

/// Adds 2 MiB of coded data.
fn use_library(cluster: &Cluster) {
    let mut model = dense_volume(cluster, "linked", 2, "");
    wait_until_sealed(cluster, "default", 4 * MIB..=4 * MIB);
    cluster.expect(0, "sdc add app");
    cluster.expect(0, "volume map linked app");
    let client = Client::start(&write_config(cluster)).unwrap().wait(Some(TIMEOUT)).unwrap();
    let volume = client.open::<()>("linked").unwrap();
    let changed = sample(3, 2 * PIECE);
    volume.execute(Request::Write(ByteOffset(MIB - PIECE), changed.clone().into(), Durability::Stable)).unwrap();
    model.content[(MIB - PIECE) as usize..][..changed.len()].copy_from_slice(&changed);
    let read = volume.execute(Request::Read(ByteRange::new(0, 2 * MIB))).unwrap();
    assert_eq!(model.difference(&read.pieces().collect::<Vec<_>>().concat()), None);
    verify(cluster, &model);
}

#[tokio::main(flavor = "current_thread")]
async fn use_csi(cluster: &Cluster) {
    let driver = Driver::start(cluster, 1);
    let id = driver.volume("claim").await;
    driver.publish(&id, "sdc1", Mode::SingleNodeWriter).await.unwrap();
    drop(open(cluster, "claim"));
    let mut claim = Model { name: "claim", content: vec![0; 8 * MIB as usize] };
    write_in_parts(cluster, &mut claim, MIB, &sample(4, 2 * MIB));
    wait_until_sealed(cluster, "default", 6 * MIB..=6 * MIB);
    let condition = driver.status(&id).await.unwrap().volume_condition.unwrap();
    assert!(!condition.abnormal, "{condition:?}");

    let snapshot = driver.snapshot("monday", &id).await.unwrap().snapshot_id;
    let mut restored = claim.clone();
    touch_every_chunk(cluster, &mut claim, 1);
    driver.create(restore("restored", 16 << 20, &snapshot)).await.unwrap();
    restored.content.resize(16 << 20, 0);
    restored.assert_is(cluster, "restored");
    verify(cluster, &claim);
}
