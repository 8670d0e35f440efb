//! Faults after which some view once said that all was well.

use std::{
    io::{Read as _, Write as _},
    net::{TcpListener, TcpStream},
};

use rustix::process::Signal;

use crate::{
    kit::{
        Cluster,
        io::{disk, eventually, expect_static_data, wait_for_json, write_static_data},
    },
    quorum::{delete_store, finding, followers, leader, up, wait_for_event},
};

fn assert_all_views_show_down(cluster: &Cluster, mdm: &str) {
    finding(cluster, "quorum-at-risk");
    let down = finding(cluster, "mdm-down");
    assert_eq!(down["object"], mdm.replace("mdm", "mdm "));
    assert!(down["since"].is_string() && down["remedy"] != "", "{down}");
    assert!(cluster.expect(8, "status --check").contains("2 of 3 members up"));
    assert!(cluster.expect(0, "why cluster").starts_with("cluster is degraded"));
    assert!(cluster.expect(0, &format!("why {mdm}")).contains("is down"));
    assert!(cluster.expect(0, "health").lines().any(|line| line.starts_with(mdm) && line.contains("down")));
    cluster.expect(4, "cluster upgrade-check");
    cluster.expect(4, &format!("mdm transfer-leader {mdm}"));
}

#[test]
fn a_frozen_follower_is_down_and_so_is_one_whose_port_another_process_has() {
    let cluster = Cluster::start_with("--mdm 3 --sds 1 --sdc 0");
    let [frozen, healthy] = followers(&cluster);
    cluster.signal(&frozen, Signal::STOP);
    // The guard must refuse even before the status shows the fault.
    cluster.expect(4, &format!("mdm remove {healthy} --yes"));
    assert_all_views_show_down(&cluster, &frozen);

    cluster.kill(&frozen);
    cluster.wait_until_dead(&frozen);
    let number: u16 = frozen[3..].parse().expect("a name like mdm2");
    let _impostor = TcpListener::bind(cluster.at(7992 + 10 * number)).expect("the Raft port is free");
    assert_all_views_show_down(&cluster, &frozen);
    cluster.expect(4, &format!("cluster remove-node {healthy} --dry-run"));
}

#[test]
fn a_killed_leader_and_then_a_lost_quorum_are_told_and_recorded() {
    let cluster = Cluster::start_with("--mdm 3 --sds 2 --sdc 1");
    write_static_data(&mut disk(&cluster), 4);
    let first = leader(&cluster);
    cluster.kill(&first);
    assert_all_views_show_down(&cluster, &first);
    wait_for_event(&cluster, "mdm.election", &first.replace("mdm", ": MDM "));

    let second = leader(&cluster);
    cluster.kill(&second);
    let remedy = finding(&cluster, "no-quorum")["remedy"].to_string();
    assert!(remedy.contains(&first) && remedy.contains(&second), "{remedy}");
    let status = cluster.expect(6, "status --timeout 3s");
    assert!(["critical", "1 of 3 members up", "grace"].iter().all(|it| status.contains(it)), "{status}");
    assert!(!status.contains(" 0 B used"), "{status}");
    assert!(cluster.expect(0, "why cluster --stale").starts_with("cluster is unavailable"));
    assert!(cluster.expect(0, "why volume demo --stale").contains("no quorum"));
    eventually("the client reports the outage", || {
        let mut stream = TcpStream::connect(cluster.at(8004)).ok()?;
        let mut page = String::new();
        stream.write_all(b"GET /health HTTP/1.0\r\nHost: localhost\r\n\r\n").ok()?;
        stream.read_to_string(&mut page).ok()?;
        (page.contains(" 503 ") && page.contains("IO stops")).then_some(())
    });

    cluster.up(0);
    wait_for_event(&cluster, "mdm.outage", "there was no quorum for");
    expect_static_data(&mut disk(&cluster), 4);
}

#[test]
fn a_server_whose_files_are_deleted_is_out_of_service() {
    let cluster = Cluster::start_with(crate::kit::OLD_LAYOUT);
    write_static_data(&mut disk(&cluster), 4);
    std::fs::remove_file(cluster.dir().join("sds1/device0")).expect("the device is a file");
    assert!(finding(&cluster, "device-down")["object"].to_string().contains("sds1"));
    expect_static_data(&mut disk(&cluster), 4);
    delete_store(&cluster, "sds2");
    finding(&cluster, "pgs-unavailable");
}

#[test]
fn single_points_of_failure_and_a_stopped_console_are_notices() {
    let cluster = Cluster::start_with("--mdm 1 --sds 1 --sdc 0");
    up(&cluster, "--mgmt");
    wait_for_json(&cluster, "topology", |tree| tree.to_string().contains("mgmt1"));
    cluster.expect(4, "mgmt remove mgmt1 --yes");
    cluster.kill("mgmt1");
    for code in ["single-mdm", "single-copy", "console-down"] {
        assert_eq!(finding(&cluster, code)["severity"], "info");
    }
    cluster.expect(0, "status --check");
    cluster.expect(0, "mgmt remove mgmt1 --yes");
    assert!(!cluster.expect(0, "health").contains("mgmt1"));
}
