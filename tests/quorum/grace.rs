//! IO outlives the quorum, and fencing stays safe (safety rule S41). These tests mostly sleep until tokens expire.

use std::time::{Duration, Instant};

use pflex_jepsen::nbd::NbdClient;
use rustix::process::Signal;

use crate::{
    kit::{
        Cluster,
        io::{
            EXPIRED, MIB, TIMEOUT, block, disk, eventually, expect_block, expect_static_data, has_finding,
            wait_for_grace, write_static_data,
        },
        stderr,
    },
    quorum::{finding, wait_for_event},
};

const CHUNKS: u64 = 16;

fn overwrite_and_check(disk: &mut NbdClient, stamp: u64) {
    for chunk in 0..CHUNKS {
        disk.write(chunk * MIB, &block(stamp), true).unwrap();
        expect_block(disk, chunk * MIB, stamp);
    }
}

#[test]
fn io_outlives_the_mdms_a_paused_server_and_a_restart_of_the_client() {
    let cluster = Cluster::start_with("--mdm 1 --sds 3 --sdc 1");
    let mut before = disk(&cluster);
    write_static_data(&mut before, CHUNKS);
    wait_for_grace(&cluster);
    cluster.kill("mdm1");
    let began = Instant::now();
    for stamp in (1..).take_while(|_| began.elapsed() < EXPIRED) {
        overwrite_and_check(&mut before, stamp);
        std::thread::sleep(Duration::from_secs(5));
    }
    let cause = || finding(&cluster, "io-on-grace")["cause"].to_string();
    assert!(cause().contains("for another 3h"));
    eventually("the client says that its IO flows", || cause().contains("no client's IO waits").then_some(()));
    eventually("status does not wait for a leader", || {
        stderr(&cluster.run("status", &[])).contains("none accepts a connection").then_some(())
    });

    // These wait before they are ordered: for space, and for the rest of their block.
    for chunk in CHUNKS..2 * CHUNKS {
        before.write(chunk * MIB + 512, &block(7)[..512], true).unwrap();
    }

    // The primaries want to evict this server, and must go on without the MDM's answer.
    cluster.signal("sds1", Signal::STOP);
    std::thread::scope(|scope| {
        scope.spawn(|| overwrite_and_check(&mut before, 100));
        let blocked = finding(&cluster, "io-blocked");
        cluster.signal("sds1", Signal::CONT);
        assert!(blocked["object"] == "sdc sdc1" && blocked["cause"].to_string().contains("volume demo"), "{blocked}");
    });

    cluster.kill("sdc1");
    eventually("a silent client is not said to work", || {
        cause().contains("whether IO continues on sdc1").then_some(())
    });
    let _client = cluster.start_daemon("sdc1");
    let open = || NbdClient::open(cluster.at(8005), "demo", TIMEOUT).ok();
    let mut after = eventually("the client exports the volume again", open);
    expect_static_data(&mut after, CHUNKS);
    overwrite_and_check(&mut after, 101);

    let _mdm = cluster.start_daemon("mdm1");
    eventually("the cluster is healthy", || {
        overwrite_and_check(&mut after, 102);
        cluster.run("status --check --timeout 3s", &[]).status.success().then_some(())
    });
    wait_for_event(&cluster, "grace.end", "relied on the grace of 4h");
    assert_eq!(cluster.expect(0, "event list").matches("relied on the grace").count(), 1);
}

#[test]
fn without_half_of_the_servers_a_revocation_waits_for_the_word_that_they_are_off() {
    let cluster = Cluster::start_with("--mdm 1 --sds 3 --sdc 1");
    wait_for_grace(&cluster);
    cluster.expect(0, "sdc add other");
    cluster.kill("sds1");
    cluster.kill("sds2");
    let began = Instant::now();
    let explains = |words: &str| stderr(&cluster.run(words, &[])).contains("pflex sds confirm-off").then_some(());
    eventually("an unmap names the remedy", || {
        cluster.run("volume map probe sdc1", &[]);
        explains("volume unmap probe sdc1 --yes --timeout 2s")
    });
    cluster.run("volume unmap demo sdc1 --yes --timeout 2s", &[]);
    assert!(finding(&cluster, "fencing-delayed")["remedy"].to_string().contains("confirm-off sds1 sds2"));
    cluster.expect(3, "sds confirm-off nobody --yes");
    eventually("a running server is refused", || {
        (cluster.run("sds confirm-off sds3 --dry-run", &[]).status.code() == Some(4)).then_some(())
    });
    cluster.expect(0, "sds confirm-off sds1 --dry-run");

    std::thread::sleep((EXPIRED + Duration::from_secs(10)).saturating_sub(began.elapsed()));
    assert!(explains("volume map demo other --timeout 2s").is_some());
    cluster.expect(0, "sds confirm-off sds1 --yes");
    cluster.expect(0, "volume map demo other --timeout 2m");
    assert!(!has_finding(&cluster.json("status -o json"), "fencing-delayed"));
    assert!(cluster.expect(0, "event list").contains("sds1 confirmed to be switched off"));
}

#[test]
fn a_cluster_without_a_grace_is_told_how_to_get_one() {
    let cluster = Cluster::start_with("--mdm 1 --sds 1 --sdc 0 --old-layout");
    let remedy = finding(&cluster, "grace-off")["remedy"].to_string();
    cluster.expect(0, remedy.split('`').nth(1).unwrap().trim_start_matches("pflex "));
    assert!(!has_finding(&cluster.json("status -o json"), "grace-off"));
}
