//! Quotas, the limits that stay with a volume, and what an operator may not reach indirectly.

use super::{Team, two_teams};
use crate::kit::{
    Cluster,
    io::{block, disk_of, expect_block},
    stderr,
};

#[test]
fn every_way_to_provision_stops_at_the_quota_and_writes_go_on() {
    let cluster = Cluster::start();
    let shop = two_teams(&cluster);
    shop.ok("volume create big --size 8MiB");
    shop.ok("snapshot create big@large");
    shop.ok("volume resize big --size 4MiB --yes");
    let backup = shop.ok("backup list -o name");
    cluster.expect(0, "project set shop --quota 14MiB --max-snapshots 3");
    for words in [
        "volume create more --size 4MiB",
        "volume resize shop-db --size 8MiB",
        "volume clone shop-db more",
        "volume clone big@large more",
        "snapshot make-writable big@large",
        "snapshot restore shop-gone@shop-snap --yes",
        &format!("backup restore {} --as shop-idle=more", backup.trim()),
    ] {
        shop.refused(words, 4, "of its quota of 14");
    }
    shop.refused("snapshot create shop-db@fourth", 4, "3 of at most 3 snapshots");
    cluster.expect(0, "project set shop --max-snapshots 0");
    shop.refused("snapshot restore big@large --yes", 4, "of its quota of 14");
    cluster.expect(4, "project assign shop volume demo");
    shop.refused("snapshot protect big@large --for 31d", 5, "at most");

    cluster.expect(0, "project set shop --quota 1MiB");
    cluster.expect(0, "volume map shop-idle sdc1 --wait");
    let mut disk = disk_of(&cluster, "shop-idle");
    disk.write(0, &block(7), false).unwrap();
    expect_block(&mut disk, 0, 7);
    assert_eq!(shop.json("project show shop")["provisioned_bytes"], 12 << 20);
    cluster.expect(4, "project delete shop --yes");
    assert_eq!(cluster.expect(0, "volume list --project shop -o name"), "shop-db\nshop-idle\nbig\n");
    assert_eq!(cluster.expect(0, "volume list --project= -o name"), "demo\n");
    shop.refused("volume list --project bank", 3, "no project with this name");
}

#[test]
fn limits_stay_with_a_volume_and_default_to_its_projects() {
    let cluster = Cluster::start();
    let shop = Team::create(&cluster, "shop --iops 500 --bandwidth 1MiB");
    cluster.expect(0, "project assign shop sdc sdc1");
    shop.ok("volume create db --size 4MiB");
    let limits = |words: &str| {
        let mapping = shop.json(words)["mappings"][0].take();
        [&mapping["iops_limit"], &mapping["bandwidth_limit_bytes"]].map(|limit| limit.as_u64())
    };
    assert_eq!(limits("volume map db sdc1"), [Some(500), Some(1 << 20)]);
    assert_eq!(limits("volume limits db --iops 900"), [Some(900), Some(1 << 20)]);
    shop.ok("volume unmap db sdc1 --wait");
    assert_eq!(limits("volume map db sdc1 --bandwidth 0"), [Some(900), None]);
}

#[test]
fn only_an_administrator_makes_a_schedule_back_up_sooner() {
    let cluster = Cluster::start();
    let shop = two_teams(&cluster);
    shop.refused("schedule set shop-daily --every 1m", 5, "admin role");
    shop.refused("schedule set shop-daily --at 03:00", 5, "admin role");
    shop.ok("schedule set shop-daily --every 2d");
    cluster.expect(0, "schedule set shop-daily --every 1h");
    cluster.expect(0, "backup schedule set shop-daily --every 1d");
    shop.refused("schedule set shop-daily --every 16h", 5, "admin role");
    shop.ok("schedule set shop-daily --every 30m");
}

#[test]
fn a_shared_key_outlives_its_creator_and_the_others_are_named_first() {
    let cluster = Cluster::start_with("--mdm 1 --sds 1 --sdc 1");
    assert!(cluster.with_stdin("user create alice --role admin --password-stdin", "correct horse\n").status.success());
    assert!(cluster.with_stdin("login alice --password-stdin", "correct horse\n").status.success());
    cluster.expect(0, "key create personal --role operator");
    let shared = Team {
        cluster: &cluster,
        key: cluster.expect(0, "key create platform --role operator --shared -o name").trim().into(),
    };
    cluster.expect(0, "logout");

    for words in ["user set alice --role monitor", "user delete alice --dry-run"] {
        let warning = stderr(&cluster.run(words, &[]));
        assert!(warning.contains(": personal;") && !warning.contains("platform"), "{words}: {warning}");
    }
    let keys = cluster.json("key list -o json");
    assert_eq!([&keys[0]["role"], &keys[1]["role"]], ["monitor", "operator"]);
    cluster.expect(0, "user delete alice --yes");
    shared.ok("sdc add still-works");
}
