//! Faults under which every process keeps running: links that drop large packets, a DNS outage, a full MDM disk, and
//! stalled IO. The cluster keeps working where it can, and `status` names the fault.

use std::{fs, net::SocketAddr, process::Command, thread};

use pflex_jepsen::nbd::NbdClient;
use rustix::process::Signal;
use serde_json::Value;

use crate::kit::{
    Cluster, Daemon,
    io::{MIB, TIMEOUT, block, disk, eventually, expect_block, number, wait_for_json},
    relay::Relay,
};

/// Writing one block in each of this many chunks sends IO to every server.
const CHUNKS: u64 = 32;

fn write_and_read_all(disk: &mut NbdClient) {
    for chunk in 0..CHUNKS {
        disk.write(chunk * MIB, &block(chunk + 1), false).unwrap();
        expect_block(disk, chunk * MIB, chunk + 1);
    }
}

fn has_reason(status: &Value, object: &str, words: &str) -> bool {
    let mut reasons = status["reasons"].as_array().into_iter().flatten();
    reasons.any(|reason| reason["object"] == object && reason["why"].as_str().unwrap().contains(words))
}

/// Restarts a process so that it reaches the MDM through a relay, which replaces these addresses in the MDM's answers.
fn behind_relay(cluster: &Cluster, process: &str, renamed: Vec<(SocketAddr, SocketAddr)>) -> (Relay, Daemon) {
    let mdm = cluster.at(8_001);
    let dir = cluster.dir().join(process);
    let relay = Relay::to(mdm, renamed);
    cluster.kill(process);
    let config = fs::read_to_string(dir.join("config.toml")).unwrap();
    fs::write(dir.join("config.toml"), config.replace(&mdm.to_string(), &relay.address().to_string())).unwrap();
    // Delete the process's cached MDM addresses, which would bypass the test's relay.
    drop(fs::remove_file(dir.join("data/mdms")));
    let starts = cluster.registrations(process);
    let restarted = cluster.start_daemon(process);
    eventually("the process registers again", || (cluster.registrations(process) > starts).then_some(()));
    wait_for_json(cluster, "status", |status| status["health"] == "ok");
    (relay, restarted)
}

#[test]
fn a_client_whose_large_packets_to_one_server_are_dropped_uses_the_other_replicas() {
    let cluster = Cluster::start();
    let link = Relay::to(cluster.at(9_701), vec![]);
    let _client = behind_relay(&cluster, "sdc1", vec![(cluster.at(9_701), link.address())]);
    let mut disk = eventually("demo is exported", || NbdClient::open(cluster.at(8_005), "demo", TIMEOUT).ok());
    link.drop_large_packets(true);
    write_and_read_all(&mut disk);
    wait_for_json(&cluster, "status", |status| has_reason(status, "sdc sdc1", "check the MTU"));
    link.drop_large_packets(false);
    wait_for_json(&cluster, "status", |status| status["health"] == "ok");
}

#[test]
fn a_server_whose_link_drops_large_packets_is_down_until_the_link_is_repaired() {
    let cluster = Cluster::start();
    let (link, _server) = behind_relay(&cluster, "sds2", vec![]);
    link.drop_large_packets(true);
    wait_for_json(&cluster, "status", |status| has_reason(status, "sds sds2", "check the MTU"));
    write_and_read_all(&mut disk(&cluster));
    link.drop_large_packets(false);
    wait_for_json(&cluster, "status", |status| status["health"] == "ok");
}

#[test]
fn a_request_that_still_waits_is_the_longest_stall_and_is_named() {
    let cluster = Cluster::start();
    cluster.expect(0, "settings set health.stale_ms=10000");
    let mut disk = disk(&cluster);
    disk.write(0, &block(1), false).unwrap();
    let signal_servers = |signal| ["sds1", "sds2"].map(|server| cluster.signal(server, signal));
    signal_servers(Signal::STOP);
    // SIGSTOP is asynchronous: a data thread that still runs would answer the read.
    for server in ["sds1", "sds2"] {
        let pid = cluster.pid(server).expect("the server is running");
        eventually("all threads of the server are stopped", || is_stopped(pid).then_some(()));
    }
    let reader = thread::spawn(move || expect_block(&mut disk, 0, 1));
    wait_for_json(&cluster, "status", |status| {
        has_reason(status, "sdc sdc1", "a request to volume demo has waited")
            && number(&status["io"][0], "longest_stall_us") >= 10_000_000
    });
    wait_for_json(&cluster, "why volume demo", |why| why.to_string().contains("sdc sdc1: a request to volume demo"));
    assert!(!reader.is_finished());
    signal_servers(Signal::CONT);
    reader.join().unwrap();
    wait_for_json(&cluster, "status", |status| status["health"] == "ok");
}

/// The start of each fault test's shell script. `$1` is the pflex binary, `$2` an empty directory.
const PROLOGUE: &str = r#"
set -euo pipefail
pflex=$1
cd "$2"
export HOME=$2
ip link set lo up
for host in 1 2 3; do ip address add "10.99.0.$host/32" dev lo; done
for host in 2 3; do ip route replace table local local 10.99.0.$host dev lo src 10.99.0.1; done
await() { echo "waiting for: $*"; until "$@" >/dev/null 2>&1; do sleep 0.2; done; }
status_has() { [[ $("$pflex" status --timeout 3s) = *"$1"* ]]; }
"#;

const DNS_OUTAGE: &str = r#"
# The daemons have a hosts file of their own, so that the command line still resolves names when they do not.
for host in 1 2 3; do echo "10.99.0.$host node$host.test"; done | tee daemon-hosts >hosts
echo "nameserver 127.0.0.1" >resolv.conf
mount --bind hosts /etc/hosts
mount --bind resolv.conf /etc/resolv.conf
daemon() { unshare --mount sh -c 'mount --bind daemon-hosts /etc/hosts && exec "$@"' sh "$pflex" "$@" 2>>log & }
token() { "$pflex" cluster join-token create --timeout 60s -o name --role "$@"; }

"$pflex" cluster init --address node1.test --data-dir mdm1 >/dev/null
daemon mdm --config mdm1/mdm.toml
leader=$!
voters() { [ "$("$pflex" cluster status -o json | grep -c '"role": "\(leader\|follower\)"')" = "$1" ]; }
for host in 2 3; do
	daemon mdm --join "$(token mdm)" --data-dir mdm$host --address node$host.test
	await voters $host
	daemon sds --join "$(token sds)" --data-dir sds$host --address node$host.test --device disk$host --device-size 512MiB
done
await status_has "2 of 2 active"
daemon sdc --join "$(token sdc --name sdc1)" --data-dir sdc1 --address node3.test
await "$pflex" pool create default --domain default
"$pflex" volume create db --size 64MiB
await "$pflex" volume map db sdc1 --wait
await "$pflex" status --check
await "$pflex" cluster transfer-leader 1

: >daemon-hosts
kill -9 $leader
await status_has "2 of 3 members up"
await "$pflex" volume create later --size 8MiB
await "$pflex" volume map later sdc1 --wait
# The client has never connected to a server before.
qemu-io -f raw -c 'write -P 7 0 8M' -c 'read -P 7 0 8M' nbd://127.0.0.1:8005/later
"#;

const FULL_DISK: &str = r#"
mkdir small
mount -t tmpfs -o size=600m small small
"$pflex" cluster init --address 10.99.0.1 --data-dir small/mdm >/dev/null
start() { "$pflex" mdm --config small/mdm/mdm.toml 2>>log & mdm=$!; }
leave_free() { fallocate -l $(($(stat -f -c '%a * %S' small) - $1 * 1048576)) "small/filler$1"; }
reserve() { find small/mdm -name RESERVE -printf '%k\n' | grep -qx 32768; }
no_reserve() { ! reserve; }
start
await "$pflex" status --check
await reserve

leave_free 60
await status_has "is low on space"
"$pflex" why cluster | grep "is low on space"

# An MDM that was stopped meanwhile starts on its reserve.
kill -9 $mdm
wait $mdm || true
leave_free 0
start
await status_has "its store is full"
await no_reserve
status=0; "$pflex" cluster snapshot 2>refusal || status=$?
[ $status = 4 ] && grep "free some space" refusal || { echo "status $status: $(cat refusal)"; exit 1; }
"$pflex" domain create still-works

rm small/filler*
await "$pflex" status --check
await reserve
"$pflex" cluster snapshot
kill -0 $mdm
"#;

/// Runs a script in network, mount and PID namespaces of its own, so that its addresses, mounts and processes end with
/// it.
fn run_isolated(script: &str) {
    const NAMESPACES: [&str; 6] = ["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"];
    let is_refused =
        !Command::new("unshare").args(NAMESPACES).args(["ip", "link"]).output().is_ok_and(|it| it.status.success());
    if pflex_testing::skip_if(is_refused, "namespaces need root") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let output = Command::new("timeout")
        .args(["--signal=KILL", "240", "unshare"])
        .args(NAMESPACES)
        .args(["bash", "-c", &format!("{PROLOGUE}{script}"), "script", env!("CARGO_BIN_EXE_pflex")])
        .arg(dir.path())
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap())
        .output()
        .unwrap();
    let log = fs::read_to_string(dir.path().join("log")).unwrap_or_default();
    let tail: Vec<_> = log.lines().rev().take(20).collect();
    assert!(
        output.status.success(),
        "{}{}{tail:#?}",
        String::from_utf8_lossy(&output.stdout),
        crate::kit::stderr(&output)
    );
}

#[test]
fn a_dead_leader_is_replaced_and_io_starts_while_host_names_do_not_resolve() {
    run_isolated(DNS_OUTAGE);
}

#[test]
fn an_mdm_with_a_full_disk_warns_uses_its_reserve_and_refuses_a_snapshot() {
    run_isolated(FULL_DISK);
}

fn is_stopped(pid: i32) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("the process exists");
    threads.flatten().all(|thread| {
        std::fs::read_to_string(thread.path().join("status")).is_ok_and(|status| status.contains("State:\tT"))
    })
}
