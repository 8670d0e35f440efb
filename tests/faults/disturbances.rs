//! Tests operator actions, and garbage sent to the daemons' ports, while real processes serve IO.

use std::{
    io::Write as _,
    net::TcpStream,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::{Duration, Instant},
};

use pflex_jepsen::nbd::NbdClient;

use crate::kit::Cluster;

const TIMEOUT: Duration = Duration::from_secs(30);
const BLOCK: u64 = 4_096;
const BLOCKS: u64 = 1_024;

/// Writes and reads back until `stop` is set. Every operation must succeed and every block must match.
fn io_until(stop: &AtomicBool, done: &AtomicU64, cluster: &Cluster) {
    let mut disk = NbdClient::open(cluster.at(8005), "demo", TIMEOUT).expect("the volume is exported");
    let mut block = vec![0; BLOCK as usize];
    for n in 0_u64.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let stamp = n.to_le_bytes();
        block.chunks_exact_mut(8).for_each(|part| part.copy_from_slice(&stamp));
        let offset = n % BLOCKS * BLOCK;
        disk.write(offset, &block, false).unwrap_or_else(|error| panic!("write {n}: {error}"));
        let mut read = vec![0; BLOCK as usize];
        disk.read(offset, &mut read).unwrap_or_else(|error| panic!("read {n}: {error}"));
        assert!(read == block, "block {n} is not as it was written");
        done.fetch_add(1, Ordering::Relaxed);
    }
}

/// Returns the id and state of each version of the secret that signs IO tokens.
fn keys(cluster: &Cluster) -> Vec<(u64, String)> {
    let status = cluster.json("cluster status");
    let keys = status["keys"].as_array().expect("a list");
    let number = |key: &serde_json::Value| key["key_id"].as_u64().expect("a number");
    let state = |key: &serde_json::Value| key["state"].as_str().expect("a string").to_owned();
    keys.iter().map(|key| (number(key), state(key))).collect()
}

/// Rotates the secret that signs IO tokens, until the old one is dropped a token lifetime later. Takes a little over a
/// minute.
#[test]
fn the_secret_is_rotated_under_io_and_no_operation_fails() {
    let cluster = Cluster::start_with("--mdm 3 --sds 2 --sdc 1");
    let stop = AtomicBool::new(false);
    let done = AtomicU64::new(0);
    std::thread::scope(|scope| {
        let io = scope.spawn(|| io_until(&stop, &done, &cluster));
        assert_eq!(cluster.json("cluster rotate-secret -o json")["key_id"].as_u64(), Some(2));
        cluster.expect(4, "cluster rotate-secret");
        let wait = |wanted: &[(u64, &str)]| {
            let deadline = Instant::now() + Duration::from_secs(120);
            loop {
                let keys = keys(&cluster);
                if keys.iter().map(|(key, state)| (*key, state.as_str())).eq(wanted.iter().copied()) {
                    return;
                }
                assert!(!io.is_finished(), "an operation failed");
                assert!(Instant::now() < deadline, "{keys:?}, expected {wanted:?}");
                std::thread::sleep(Duration::from_millis(200));
            }
        };
        let began = Instant::now();
        wait(&[(1, "retiring"), (2, "signing")]);
        println!("signing after {} ms", began.elapsed().as_millis());
        wait(&[(2, "signing")]);
        println!("the old secret was dropped after {} ms", began.elapsed().as_millis());
        // After the rotation, IO must continue with IO tokens that are signed with the new secret.
        let before = done.load(Ordering::Relaxed);
        let tokens = cluster.json("token list -o json");
        assert_eq!(tokens[0]["key_id"].as_u64(), Some(2), "{tokens}");
        while done.load(Ordering::Relaxed) < before + 100 {
            assert!(!io.is_finished(), "an operation failed");
            std::thread::sleep(Duration::from_millis(10));
        }
        stop.store(true, Ordering::Relaxed);
    });
    println!("{} writes and reads", done.load(Ordering::Relaxed));
    let events = cluster.expect(0, "event list -o json");
    assert_eq!(events.matches("cluster.rotate-secret").count(), 3, "{events}");
    cluster.expect(0, "status --check");
    let audit = cluster.json("token audit -o json");
    assert_eq!((audit["chain"].as_str(), audit["broken_at"].as_u64()), (Some("holds"), Some(0)), "{audit}");
    let newest = audit["newest_id"].as_u64().expect("a number");
    assert!(audit["records"].as_u64().is_some_and(|records| records > 2), "{audit}");
    assert_eq!(cluster.json(&format!("token show {newest} -o json"))["id"].as_u64(), Some(newest));
    cluster.expect(3, "token show 999999999");
}

/// A client's IO stops when its approval is revoked, and resumes when it is approved again.
#[test]
fn a_client_without_approval_has_no_io() {
    let cluster = Cluster::start_with("--mdm 1 --sds 2 --sdc 1");
    let stop = AtomicBool::new(false);
    let done = AtomicU64::new(0);
    std::thread::scope(|scope| {
        let io = scope.spawn(|| io_until(&stop, &done, &cluster));
        let more_than = |count: u64| {
            let deadline = Instant::now() + Duration::from_secs(60);
            while done.load(Ordering::Relaxed) < count {
                assert!(!io.is_finished() && Instant::now() < deadline, "no IO");
                std::thread::sleep(Duration::from_millis(10));
            }
        };
        more_than(20);
        cluster.expect(0, "sdc revoke sdc1");
        let before = done.load(Ordering::Relaxed);
        std::thread::sleep(Duration::from_secs(2));
        assert!(done.load(Ordering::Relaxed) <= before + 1, "only operations in flight at the revocation may complete");
        assert_eq!(cluster.json("sdc show sdc1 -o json")["approved"].as_bool(), Some(false));
        cluster.expect(0, "sdc approve sdc1");
        more_than(before + 50);
        stop.store(true, Ordering::Relaxed);
    });
    cluster.expect(0, "settings set sdc.approval=1");
    cluster.expect(0, "sdc add web");
    assert_eq!(cluster.json("sdc show web -o json")["approved"].as_bool(), Some(false));
    let events = cluster.expect(0, "event list -o json");
    assert_eq!(events.matches("\"sdc.approve\"").count(), 2, "{events}");
}

#[test]
fn garbage_on_every_port_does_not_disturb_io() {
    let cluster = Cluster::start();
    let stop = AtomicBool::new(false);
    let done = AtomicU64::new(0);
    let processes = ["mdm1", "sds1", "sds2", "sdc1"];
    let pids: Vec<_> = processes.iter().map(|process| cluster.pid(process)).collect();
    std::thread::scope(|scope| {
        let io = scope.spawn(|| io_until(&stop, &done, &cluster));
        let mut held = Vec::new();
        for port in [8001, 8002, 9700, 9701, 9100, 9101, 9200, 9201, 8003, 8004, 8005] {
            for n in 0..12_u64 {
                let mut garbage = match n % 4 {
                    0 => b"GET / HTTP/1.1\r\nHost: x\r\n\r\n".to_vec(),
                    1 => vec![0x16, 0x03, 0x01, 0x02, 0x00, 0x01, 0x00, 0x01, 0xfc, 0x03, 0x03],
                    2 => b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec(),
                    _ => vec![0xff; 64],
                };
                garbage.extend((0..2_048_u64).map(|byte| (byte.wrapping_mul(0x9e37_79b9 + n) >> 7) as u8));
                let Ok(mut connection) = TcpStream::connect(cluster.at(port)) else {
                    panic!("port {port} refuses connections")
                };
                // The daemon may close the connection before all the garbage is sent, so ignore write errors.
                drop(connection.write_all(&garbage));
                held.push(connection);
            }
        }
        let before = done.load(Ordering::Relaxed);
        while done.load(Ordering::Relaxed) < before + 200 {
            assert!(!io.is_finished(), "an operation failed");
            std::thread::sleep(Duration::from_millis(10));
        }
        drop(held);
        stop.store(true, Ordering::Relaxed);
    });
    let now: Vec<_> = processes.iter().map(|process| cluster.pid(process)).collect();
    assert_eq!(now, pids, "no process restarted");
    cluster.expect(0, "status --check");
}

#[test]
fn five_mdms_survive_two_kills_and_report_them() {
    let cluster = Cluster::start_with("--mdm 5 --sds 2 --sdc 1");
    let members = || -> Vec<(u64, String, String)> {
        let status = cluster.json("cluster status");
        let text = |value: &serde_json::Value| value.as_str().unwrap().to_owned();
        let row = |row: &serde_json::Value| (row["id"].as_u64().unwrap(), text(&row["role"]), text(&row["state"]));
        let members = status["members"].as_array().unwrap();
        assert_eq!(members.len(), 5, "{status}");
        members.iter().map(row).collect()
    };
    assert!(members().iter().all(|(_, _, state)| state == "up"));
    let leader = cluster.json("cluster status")["leader"].as_u64().unwrap();
    for other in 1..3 {
        cluster.expect(0, &format!("domain create before-{other}"));
    }
    let gone = [leader, leader % 5 + 1];
    for id in gone {
        cluster.kill(&format!("mdm{id}"));
    }
    cluster.expect(0, "domain create meanwhile");
    let names = cluster.expect(0, "domain list -o name");
    for name in ["before-1", "before-2", "meanwhile"] {
        assert!(names.lines().any(|line| line == name), "{name} is lost: {names}");
    }
    for (id, role, state) in members() {
        let dead = gone.contains(&id);
        assert_eq!(state, if dead { "unreachable" } else { "up" }, "mdm {id}");
        assert!(!dead || role != "leader", "mdm {id} is down and cannot be the leader");
    }
    let status = cluster.json("cluster status");
    assert_eq!(status["health"].as_str(), Some("degraded"));
    cluster.expect(8, "status --check");
    cluster.up(0);
    cluster.expect(0, "status --check");
    assert!(members().iter().all(|(_, _, state)| state == "up"));
}

/// A server enters maintenance, restarts and exits maintenance. No data moves, no operation fails, and a second server
/// cannot enter maintenance meanwhile.
#[test]
fn a_server_is_down_for_maintenance_and_io_goes_on() {
    let cluster = Cluster::start();
    let stop = AtomicBool::new(false);
    let done = AtomicU64::new(0);
    std::thread::scope(|scope| {
        let io = scope.spawn(|| io_until(&stop, &done, &cluster));
        let wait_for_io = || {
            let before = done.load(Ordering::Relaxed);
            while done.load(Ordering::Relaxed) < before + 100 {
                assert!(!io.is_finished(), "an operation failed");
                std::thread::sleep(Duration::from_millis(10));
            }
        };
        wait_for_io();
        cluster.expect(0, "sds maintenance enter sds1 --wait");
        let in_maintenance = cluster.json("sds show sds1 -o json");
        assert_eq!(
            (&in_maintenance["maintenance"], &in_maintenance["pgs_primary"]),
            (&true.into(), &0.into()),
            "{in_maintenance}"
        );
        cluster.expect(4, "sds maintenance enter sds2");
        wait_for_io();
        cluster.kill("sds1");
        let began = Instant::now();
        while cluster.json("rebuild list --unfinished -o json")[0]["waits_for"]
            != serde_json::json!(["server sds1 is in maintenance"])
        {
            assert!(began.elapsed() < TIMEOUT, "no replicas are rebuilt during maintenance");
            std::thread::sleep(Duration::from_millis(100));
        }
        wait_for_io();
        cluster.up(0);
        cluster.expect(0, "sds maintenance exit sds1 --wait");
        let back = cluster.json("sds show sds1 -o json");
        assert_eq!((&back["maintenance"], &back["pgs_joining"]), (&false.into(), &0.into()), "{back}");
        wait_for_io();
        stop.store(true, Ordering::Relaxed);
    });
    cluster.expect(0, "status --check");
    cluster.expect(4, "sds maintenance exit sds1");
}

/// Whether a port speaks HTTP/2, in which a server's first frame is SETTINGS.
fn speaks_http2(address: std::net::SocketAddr) -> std::io::Result<bool> {
    use std::io::Read as _;
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(crate::kit::io::TIMEOUT))?;
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")?;
    let mut frame = [0; 9];
    stream.read_exact(&mut frame)?;
    Ok(frame[3] == 4)
}

#[test]
fn a_flood_of_the_management_port_disturbs_neither_the_control_port_nor_io() {
    const FLOOD: usize = 700;
    let cluster = Cluster::start();
    let control = cluster.at(9_100);
    let management = cluster.at(9_200);
    crate::kit::io::under_io(&cluster, || {
        let mut held = Vec::new();
        for _ in 0..FLOOD {
            held.push(TcpStream::connect(management).expect("the port accepts connections"));
        }
        // Connections over the limit are closed at once, and the others when their handshake times out.
        for _ in 0..20 {
            assert!(speaks_http2(control).expect("the control port answers"));
        }
        let rows = cluster.json("sds list -o json");
        assert!(
            rows.as_array().is_some_and(|rows| rows.len() == 2 && rows.iter().all(|row| row["alive"] == true)),
            "{rows}"
        );
    });
    // The daemon's management port must answer again once the flood of connections has ended.
    let deadline = Instant::now() + crate::kit::io::TIMEOUT;
    while !speaks_http2(management).unwrap_or(false) {
        assert!(Instant::now() < deadline, "the management port never came back");
        std::thread::sleep(Duration::from_millis(100));
    }
    cluster.expect(0, "status --check");
}
