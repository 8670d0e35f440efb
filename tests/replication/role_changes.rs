//! Switchover, failover, split brain and failback.

use rustix::process::Signal;

use crate::{
    kit::{
        Cluster,
        io::{BLOCK, MIB, number, wait_for_json},
    },
    replication::sites::*,
};

/// Switches over from a cluster on which `db` is mapped, and checks that the other has every write.
fn switch_over(from: &Cluster, to: &Cluster) {
    let content = read(from, "db");
    unmap(from, "db");
    from.expect(0, "replication switchover shop --wait");
    assert_eq!((&show(from)["role"], &show(to)["role"]), (&"standby".into(), &"primary".into()));
    expect_refusal(from, "volume map db sdc1 --access rw", "db");
    map(to, "db");
    assert!(read(to, "db") == content, "the switchover lost writes");
}

#[test]
fn a_switchover_and_back_loses_nothing() {
    let (a, b) = start_small();
    create_mapped(&a, "db", 16);
    write(&a, "db", 0, 16 * MIB, 1);
    // With this objective, only the switchovers take further points.
    a.expect(0, "replication create shop db --rpo 1h --wait");
    expect_refusal(&a, "replication switchover shop", "mapped");
    for (n, (from, to)) in (1..).zip([(&a, &b), (&b, &a), (&a, &b)]) {
        write(from, "db", n * MIB, n * BLOCK, n + 1);
        switch_over(from, to);
        assert_eq!(number(&show(to), "last_transfer_bytes"), n * BLOCK);
    }
}

#[test]
fn the_standby_never_dates_a_point_later_than_the_primary() {
    let (a, b) = start_small();
    create_mapped(&a, "db", 16);
    a.expect(0, "replication create shop db --rpo 1h");
    wait_for(&a, |row| row["recovery_point_at"].is_string());
    let [taken, reported] = [&a, &b].map(|site| show(site)["recovery_point_at"].as_str().unwrap().to_owned());
    assert!(reported <= taken, "the standby reports {reported} for the point of {taken}");
}

#[test]
fn a_split_brain_overwrites_nothing_until_a_demotion_and_failback_sends_only_differences() {
    let (a, b) = start("--mdm 1 --sds 2 --sdc 2", "--worker sdc2");
    create_mapped(&a, "db", 16);
    write(&a, "db", 0, 16 * MIB, 1);
    a.expect(0, "replication create shop db --rpo 1h --wait");
    let common = read(&a, "db");

    a.signal("sdc2", Signal::STOP);
    write(&a, "db", MIB, 3 * BLOCK, 2);
    let promoted = b.json("replication failover shop --yes -o json");
    assert!(promoted["state"] == "failed-over" && number(&promoted, "age_ms") > 0, "{promoted}");
    map(&b, "db");
    assert!(read(&b, "db") == common);
    write(&b, "db", 2 * MIB, 5 * BLOCK, 3);
    let on_a = read(&a, "db");
    let on_b = read(&b, "db");
    a.signal("sdc2", Signal::CONT);
    for (cluster, local, peer) in [(&a, 3, 5), (&b, 5, 3)] {
        let divergence = serde_json::json!({"local_bytes": local * BLOCK, "peer_bytes": peer * BLOCK});
        wait_for(cluster, |row| row["state"] == "split-brain" && row["divergence"] == divergence);
    }
    assert!(read(&a, "db") == on_a && read(&b, "db") == on_b);

    expect_refusal(&a, "replication demote shop --yes", "mapped");
    expect_refusal(&a, "replication demote shop --discard-changes --yes", "mapped");
    unmap(&a, "db");
    expect_refusal(&a, "replication demote shop --yes", "--discard-changes");
    let demoted = a.json("replication demote shop --discard-changes --yes -o json");
    wait_for(&b, |row| row["state"] == "replicating" && number(row, "last_transfer_bytes") == 5 * BLOCK);
    assert!(map_and_read(&a, "db") == on_b);
    assert!(map_and_read(&a, demoted["safety_snapshots"][0].as_str().unwrap()) == on_a);

    write(&b, "db", 3 * MIB, BLOCK, 4);
    switch_over(&b, &a);
    assert_eq!(number(&show(&a), "last_transfer_bytes"), BLOCK);
}

#[test]
fn two_demoted_sides_report_that_there_is_no_primary_until_one_fails_over() {
    let (a, b) = start("--mdm 1 --sds 2 --sdc 2", "--worker sdc2");
    create_mapped(&a, "db", 4);
    write(&a, "db", 0, MIB, 1);
    a.expect(0, "replication create shop db --rpo 1h --wait");
    write(&a, "db", MIB, BLOCK, 2);
    let on_a = read(&a, "db");
    unmap(&a, "db");
    b.expect(0, "replication failover shop --yes");
    map(&b, "db");
    write(&b, "db", 2 * MIB, BLOCK, 3);
    unmap(&b, "db");
    for side in [&a, &b] {
        wait_for(side, |row| row["state"] == "split-brain");
    }

    b.signal("sdc2", Signal::STOP);
    for side in [&a, &b] {
        side.expect(0, "replication demote shop --discard-changes --yes");
    }
    b.signal("sdc2", Signal::CONT);
    let names_the_way_out = |reason: &serde_json::Value| {
        let why = reason["why"].as_str().unwrap();
        reason["code"] == "no-primary" && reason["severity"] == "warning" && why.contains("replication failover shop")
    };
    for side in [&a, &b] {
        wait_for(side, |row| row["state"] == "no-primary");
        wait_for_json(side, "status", |status| status["reasons"].as_array().unwrap().iter().any(names_the_way_out));
    }

    a.expect(0, "replication failover shop --yes");
    for side in [&a, &b] {
        wait_for(side, |row| row["state"] == "replicating");
        assert!(map_and_read(side, "db") == on_a);
    }
}
