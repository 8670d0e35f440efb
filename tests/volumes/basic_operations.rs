//! One test for each volume operation.

use pflex_jepsen::nbd::NbdClient;
use pflex_proto::pb::{SnapshotsRequest, snapshots_client::SnapshotsClient};

use crate::{
    kit::{
        Cluster,
        io::{
            BLOCK, MIB, TIMEOUT, block, disk, disk_of, eventually, expect_block, expect_static_data, under_io,
            wait_for_json, write_static_data,
        },
    },
    volumes::{attach, refused},
};

const TAIL: u64 = 6 * MIB + BLOCK;

/// Starts a cluster with a mapped 8 MiB volume `v`, with test pattern 1 at its start and pattern 2 at [`TAIL`].
fn with_volume() -> (Cluster, NbdClient) {
    let cluster = Cluster::start();
    cluster.expect(0, "volume create v --size 8MiB");
    let mut disk = attach(&cluster, "v");
    disk.write(0, &block(1), false).unwrap();
    disk.write(TAIL, &block(2), false).unwrap();
    (cluster, disk)
}

/// Returns a new NBD connection once the client knows that the volume has grown to include `offset`.
fn grown(cluster: &Cluster, offset: u64) -> NbdClient {
    eventually("the export grows", || {
        let mut disk = disk_of(cluster, "v");
        disk.read(offset, &mut block(0)).ok().map(|()| disk)
    })
}

#[test]
fn test_create_volume() {
    let cluster = Cluster::start();
    assert_eq!(cluster.json("volume create v --size 8MiB -o json")["size_bytes"], 8 * MIB);
    refused(&cluster, 4, "volume create v --size 8MiB", "already");
    refused(&cluster, 2, "volume create v@x --size 8MiB", "a name has");
    assert_eq!(cluster.expect(0, "volume list -o name"), "demo\nv\n");
}

#[test]
fn test_map_volume() {
    let (cluster, _disk) = with_volume();
    cluster.expect(0, "volume map v sdc1 --access ro --wait");
    // Repeating the command does not change the cluster map, so it must not wait for the servers to confirm a new one.
    cluster.expect(0, "volume map v sdc1 --access ro");
    let mut disk = disk_of(&cluster, "v");
    expect_block(&mut disk, TAIL, 2);
    assert!(disk.write(0, &block(3), false).is_err());
}

#[test]
fn test_unmap_volume() {
    let (cluster, mut disk) = with_volume();
    cluster.expect(0, "volume unmap v sdc1 --yes --wait");
    assert!(disk.write(0, &block(3), false).is_err());
    expect_block(&mut attach(&cluster, "v"), 0, 1);
}

#[test]
fn test_delete_volume() {
    let (cluster, _disk) = with_volume();
    cluster.expect(0, "snapshot create v@a");
    refused(&cluster, 4, "volume delete v --yes", "mapped");
    cluster.expect(0, "volume unmap v sdc1 --yes --wait");
    cluster.expect(0, "volume delete v --yes");
    cluster.expect(3, "volume show v");
    assert_eq!(cluster.expect(0, "snapshot list v -o name"), "v@a\n");
    refused(&cluster, 4, "volume create v --size 8MiB", "v@a");
    expect_block(&mut attach(&cluster, "v@a"), TAIL, 2);
}

#[test]
fn test_expand_volume() {
    let (cluster, _disk) = with_volume();
    cluster.expect(0, "volume resize v --size 16MiB");
    let mut disk = grown(&cluster, 15 * MIB);
    disk.write(15 * MIB, &block(3), false).unwrap();
    for (offset, stamp) in [(TAIL, 2), (8 * MIB, 0), (15 * MIB, 3)] {
        expect_block(&mut disk, offset, stamp);
    }
}

#[test]
fn test_shrink_volume() {
    let (cluster, mut disk) = with_volume();
    cluster.expect(0, &format!("volume resize v --size {} --yes", TAIL + BLOCK));
    refused(&cluster, 4, &format!("volume resize v --size {TAIL} --yes"), "--discard-data");
    expect_block(&mut disk, TAIL, 2);
    cluster.expect(0, &format!("volume resize v --size {TAIL} --yes --discard-data"));
    // This NBD connection still has the volume's old size from its handshake.
    assert!(disk.write(TAIL, &block(3), false).is_err() && disk.read(TAIL, &mut block(0)).is_err());
    expect_block(&mut disk, 0, 1);
    cluster.expect(0, "volume resize v --size 8MiB");
    expect_block(&mut grown(&cluster, TAIL), TAIL, 0);
}

#[test]
fn test_write_volume() {
    let (cluster, mut disk) = with_volume();
    disk.write(TAIL, &block(3), false).unwrap();
    disk.write(MIB, &block(4), false).unwrap();
    expect_block(&mut disk, TAIL, 3);
    wait_for_json(&cluster, "volume show v", |row| row["written_bytes"] == 3 * BLOCK && row["snapshot_bytes"] == 0);
}

#[test]
fn test_read_volume() {
    let (_cluster, mut disk) = with_volume();
    let mut found = vec![9; (TAIL + BLOCK - 3) as usize];
    disk.read(3, &mut found).unwrap();
    assert!(found == [block(1), vec![0; (TAIL - BLOCK) as usize], block(2)].concat()[3..]);
}

#[test]
fn test_create_snapshot() {
    let (cluster, mut disk) = with_volume();
    refused(&cluster, 2, "snapshot create v@a/b", "a name has");
    refused(&cluster, 3, "snapshot create v@a nothing@a", "nothing");
    let group = cluster.json("snapshot create v@a demo@a -o json");
    assert!(group[0]["name"] == "v@a" && group[0]["group"] == group[1]["group"]);
    refused(&cluster, 4, "snapshot create v@a", "already");
    assert_eq!(cluster.json("snapshot create v@a demo@a --if-not-exists -o json"), group);
    disk.write(0, &block(3), false).unwrap();
    assert!(NbdClient::open(cluster.at(8005), "v@a", TIMEOUT).is_err(), "a snapshot does not inherit mappings");
    let mut snapshot = attach(&cluster, "v@a");
    assert!(snapshot.write(0, &block(4), false).is_err());
    expect_block(&mut snapshot, 0, 1);
    expect_block(&mut disk, 0, 3);
    assert_eq!(cluster.expect(0, "volume list -o name"), "demo\nv\n");
}

#[test]
fn test_delete_snapshot() {
    let (cluster, mut disk) = with_volume();
    for (stamp, snapshot) in [(3, "v@a --protect 1h"), (4, "v@b")] {
        cluster.expect(0, &format!("snapshot create {snapshot}"));
        disk.write(0, &block(stamp), false).unwrap();
    }
    wait_for_json(&cluster, "volume show v", |row| row["snapshot_bytes"] == 2 * BLOCK);
    refused(&cluster, 4, "snapshot delete v@b v@a --yes", "protected");
    refused(&cluster, 4, "volume delete v@a --yes", "protected");
    refused(&cluster, 2, "snapshot delete v --yes", "not a snapshot");
    cluster.expect(0, "snapshot delete v@b --yes");
    wait_for_json(&cluster, "volume show v", |row| row["snapshot_bytes"] == BLOCK && row["chunks_to_merge"] == 0);
    expect_block(&mut attach(&cluster, "v@a"), 0, 1);
    expect_block(&mut disk, 0, 4);
}

#[tokio::test]
async fn pages_of_snapshots_miss_none_when_one_is_deleted_in_between() {
    let cluster = Cluster::start();
    for name in ["a", "b", "c", "d"] {
        cluster.expect(0, &format!("snapshot create demo@{name}"));
    }
    let mut client = SnapshotsClient::connect(format!("http://{}", cluster.at(8001))).await.unwrap();
    let request = |after_id| SnapshotsRequest { limit: 2, after_id, ..Default::default() };
    let first = client.list(request(0)).await.unwrap().into_inner();
    cluster.expect(0, "snapshot delete demo@b --yes");
    let second = client.list(request(first.next_after_id)).await.unwrap().into_inner();
    let names: Vec<_> = first.snapshots.iter().chain(&second.snapshots).map(|it| it.name.as_str()).collect();
    assert_eq!((names, second.next_after_id), (vec!["demo@a", "demo@b", "demo@c", "demo@d"], 0));
    assert!(cluster.expect(0, "event list -o json").contains("snapshot.delete"));
}

#[test]
fn a_schedule_takes_its_volumes_as_a_group_once_though_the_leader_dies_at_the_tick() {
    let cluster = Cluster::start_with("--mdm 3 --sds 1 --sdc 1");
    cluster.expect(0, "volume create v --size 8MiB");
    attach(&cluster, "v").write(TAIL, &block(2), false).unwrap();
    let count = |events: &serde_json::Value, kind: &str| {
        events.as_array().unwrap().iter().filter(|event| event["kind"] == kind).count()
    };
    cluster.expect(0, "schedule create often --every 1d --keep 2");
    refused(&cluster, 4, "schedule create often --every 1h --keep 2 --if-not-exists", "already");
    cluster.expect(0, "schedule assign often v demo");
    // While a server is down, the scheduled snapshot stays pending, because that server cannot confirm it.
    cluster.kill("sds1");
    cluster.expect(0, "schedule set often --every 1m");
    wait_for_json(&cluster, "event list", |events| count(events, "schedule.tick") > 0);
    cluster.kill(&format!("mdm{}", cluster.json("cluster status -o json")["leader"]));
    let _server = cluster.start_daemon("sds1");
    wait_for_json(&cluster, "snapshot list", |rows| {
        rows[1]["scheduled"] == true && rows[0]["group"] == rows[1]["group"]
    });
    cluster.expect(0, "schedule delete often --yes");
    // Each run of the schedule must end in one snapshot or one failure; a run that was repeated, or dropped with the
    // killed MDM leader, would break the count.
    wait_for_json(&cluster, "event list --limit 1000", |events| {
        count(events, "schedule.tick") == count(events, "snapshot.create") + count(events, "snapshot.fail")
    });
    let names = cluster.expect(0, "snapshot list v -o name");
    expect_block(&mut attach(&cluster, names.lines().next().unwrap()), TAIL, 2);
}

#[test]
fn the_replica_count_of_a_pool_changes_under_io() {
    let cluster = Cluster::start_with("--mdm 1 --sds 3 --sdc 1");
    write_static_data(&mut disk(&cluster), 32);
    cluster.expect(0, "snapshot create demo@a");
    refused(&cluster, 2, "pool set-copies default 1", "--yes");
    under_io(&cluster, || {
        for copies in [1, 2, 3] {
            // Retry: changing the number of copies may start a rebalance, and the next change is refused until it ends.
            wait_for_json(&cluster, &format!("pool set-copies default {copies} --yes --wait"), |row| {
                row["copies"] == copies
            });
            let has_them = |row: &serde_json::Value| row["in_sync"].as_array().unwrap().len() == copies;
            wait_for_json(&cluster, "pg list", |rows| {
                rows.as_array().is_some_and(|rows| !rows.is_empty() && rows.iter().all(has_them))
            });
        }
    });
    let mut snapshot = attach(&cluster, "demo@a");
    // The data survives the loss of two servers only if a third replica was created.
    cluster.kill("sds1");
    cluster.kill("sds2");
    expect_static_data(&mut disk(&cluster), 32);
    expect_static_data(&mut snapshot, 32);
    expect_block(&mut snapshot, 7_919 * BLOCK, 0);
}
