//! A client reaches only one of three servers. The cluster reports the client, volume, server and stall time, moves
//! primaries to servers that the client reaches, and keeps serving other clients.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use pflex_jepsen::nbd::NbdClient;
use serde_json::Value;

use crate::kit::{
    Cluster,
    io::{MIB, TIMEOUT, block, eventually, expect_block, wait_for_json},
    relay::Relay,
};

/// Writing one block in each of this many chunks sends IO to every server.
const CHUNKS: u64 = 64;

fn write_all(disk: &mut NbdClient, stamp: u64) {
    for chunk in 0..CHUNKS {
        disk.write(chunk * MIB, &block(stamp + chunk), false).unwrap_or_else(|error| panic!("chunk {chunk}: {error}"));
    }
}

/// Stops the test's two writer threads on drop: one by its flag, the other by healing the network partition.
struct StopWriters<'a>(&'a AtomicBool, [&'a Relay; 2]);

impl Drop for StopWriters<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
        self.1.iter().for_each(|relay| relay.drop_all_packets(false));
    }
}

fn open(cluster: &Cluster, port: u16, volume: &str) -> NbdClient {
    eventually(&format!("{volume} is exported"), || NbdClient::open(cluster.at(port), volume, TIMEOUT).ok())
}

/// Returns the cluster's health warnings that are about clients.
fn client_reasons(status: &Value) -> Vec<String> {
    let reasons = status["reasons"].as_array().into_iter().flatten();
    let of_clients =
        reasons.filter(|reason| reason["object"].as_str().is_some_and(|object| object.starts_with("sdc ")));
    of_clients.map(|reason| format!("{} {}", reason["object"], reason["why"])).collect()
}

#[test]
fn a_client_that_reaches_one_server_of_three_is_reported_and_primaries_move() {
    let cluster = Cluster::start_with("--mdm 1 --sds 3 --sdc 2");
    cluster.expect(0, "volume create near --size 64MiB");
    cluster.expect(0, "volume map near sdc2 --wait");

    // sdc1 reaches sds2 and sds3 through relays, and the MDM through a relay that substitutes their addresses.
    let data = |server: u16| cluster.at(9_700 + server);
    let second = Relay::to(data(1), vec![]);
    let third = Relay::to(data(2), vec![]);
    let mdm = cluster.at(8_001);
    let to_mdm = Relay::to(mdm, vec![(data(1), second.address()), (data(2), third.address())]);
    cluster.kill("sdc1");
    let config = cluster.dir().join("sdc1/config.toml");
    let text = std::fs::read_to_string(&config).expect("the client has a configuration");
    let text = text.replace(&mdm.to_string(), &to_mdm.address().to_string());
    std::fs::write(&config, text).expect("the configuration is writable");
    // Delete the client's cached MDM addresses, which would bypass the test's relay.
    drop(std::fs::remove_file(cluster.dir().join("sdc1/data/mdms")));
    let _client = cluster.start_daemon("sdc1");
    let mut disk = open(&cluster, 8_005, "demo");
    write_all(&mut disk, 100);
    wait_for_json(&cluster, "status", |status| status["health"] == "ok");

    let stop = AtomicBool::new(false);
    let longest = thread::scope(|scope| {
        // The storage client outside the network partition reaches all servers, so its IO must not stall.
        let near = scope.spawn(|| {
            let mut disk = open(&cluster, 8_015, "near");
            let mut longest = Duration::ZERO;
            for stamp in 1.. {
                let began = Instant::now();
                disk.write(stamp % 64 * MIB, &block(stamp), false).expect("the other client reaches every server");
                longest = longest.max(began.elapsed());
                if stop.load(Ordering::Relaxed) {
                    break;
                }
            }
            longest
        });
        second.drop_all_packets(true);
        third.drop_all_packets(true);
        let far = scope.spawn(move || {
            write_all(&mut disk, 200);
            disk
        });
        // Stop both writer threads even if an assertion fails.
        let _end = StopWriters(&stop, [&second, &third]);
        // Some PGs have both replicas on unreachable servers. Their IO stalls, and the cluster must report it.
        let waits = |why: &Value| {
            let causes = why[0]["causes"].as_array().cloned().unwrap_or_default();
            let names = |cause: &Value| {
                let what = cause["what"].as_str().unwrap_or_default();
                what.starts_with("sdc sdc1: cannot reach server sds")
                    && what.contains("IO to volume demo has been stalled")
            };
            why[0]["state"] == "waiting" && causes.iter().any(names)
        };
        wait_for_json(&cluster, "why volume demo", waits);
        wait_for_json(&cluster, "status", |status| status["health"] == "degraded" && client_reasons(status).len() == 2);
        let is_reported =
            |event: &Value| event["what"].as_str().is_some_and(|what| what.contains("cannot reach server sds"));
        wait_for_json(&cluster, "event list", |events| {
            events.as_array().is_some_and(|events| events.iter().any(is_reported))
        });
        assert!(!far.is_finished(), "stalled IO does not fail");

        // One server is reachable again, so every PG has a reachable replica, which becomes its primary.
        third.drop_all_packets(false);
        let mut disk = far.join().expect("the stalled writes complete");
        let began = Instant::now();
        write_all(&mut disk, 300);
        println!("with one server out of reach: {} writes in {:?}", CHUNKS, began.elapsed());
        (0..CHUNKS).for_each(|chunk| expect_block(&mut disk, chunk * MIB, 300 + chunk));
        wait_for_json(&cluster, "status", |status| client_reasons(status).len() == 1);
        wait_for_json(&cluster, "volume chunks demo", |chunks| {
            let chunks = chunks.as_array().cloned().unwrap_or_default();
            !chunks.is_empty() && !chunks.iter().any(|chunk| chunk["primary"].to_string().contains("sds2"))
        });
        stop.store(true, Ordering::Relaxed);
        near.join().expect("the other client keeps writing")
    });
    println!("the longest write of the other client: {longest:?}");
    let servers = cluster.json("sds list -o json");
    assert_eq!(servers.as_array().map(Vec::len), Some(3), "{servers}");
    assert!(
        servers.as_array().expect("a list").iter().all(|sds| sds["alive"] == true),
        "no server is marked down: {servers}"
    );

    second.drop_all_packets(false);
    wait_for_json(&cluster, "status", |status| status["health"] == "ok");
    let has_primary = |chunks: &Value| {
        chunks.as_array().is_some_and(|all| all.iter().any(|one| one["primary"].to_string().contains("sds2")))
    };
    wait_for_json(&cluster, "volume chunks demo", has_primary);
}
