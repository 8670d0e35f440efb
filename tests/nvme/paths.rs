//! Changes of path, and the fencing between paths (safety rule S28).

use std::time::{Duration, Instant};

use pflex_jepsen::nvme::{Command, Controller, Queue};
use rustix::process::Signal;

use crate::{
    kit::{
        Cluster,
        io::{MIB, TIMEOUT, block, eventually, wait_for_json},
        second_pool::add_pool,
        send_signal, stderr,
    },
    nvme::fabric::{Fabric, ana_state, retrying},
};

const OLD: u64 = 1;
const NEW: u64 = 2;

/// Submits a write, and gives up on its path without closing it.
fn abandon_write(controller: Controller, offset: u64) -> (Queue, Queue) {
    let (admin, mut io) = controller.abandon();
    io.submit(Command::for_range(0x01, 1, offset, 4096), &block(OLD)).unwrap();
    (admin, io)
}

fn holds(controller: &mut Controller, offset: u64, stamp: u64) -> bool {
    retrying(|| controller.io.read(1, offset, 4096)) == block(stamp)
}

/// Freezes the active gateway, which has valid tokens, with a write. Returns that write's status, and whether it has
/// landed over the newer one.
fn freeze_active_gateway(fabric: &Fabric, second: &mut Controller, signal: impl Fn(Signal)) -> (u16, bool) {
    let mut first = fabric.connect(1);
    first.io.write(1, 0, &block(0)).unwrap();
    signal(Signal::STOP);
    let (_admin, mut io) = abandon_write(first, 0);
    retrying(|| second.io.write(1, 0, &block(NEW)));
    signal(Signal::CONT);
    (io.complete().unwrap().status, !holds(second, 0, NEW))
}

#[test]
fn a_gateway_without_fencing_between_paths_is_caught() {
    let fabric = Fabric::start();
    fabric.cluster.kill("sdc1");
    fabric.cluster.wait_until_dead("sdc1");
    let gateway = fabric.cluster.start_daemon_with("sdc1", &[("PLANTED_SDC_BUG", "no-fencing-between-paths")]);
    let signal = |signal| send_signal(gateway.pid().cast_signed(), signal);
    assert_eq!(freeze_active_gateway(&fabric, &mut fabric.connect(2), signal), (0, true));
}

#[test]
fn a_write_that_a_frozen_gateway_still_holds_never_lands() {
    let fabric = Fabric::start();
    let mut second = fabric.connect(2);

    let signal = |signal| send_signal(fabric.cluster.pid("sdc1").unwrap(), signal);
    assert_eq!(freeze_active_gateway(&fabric, &mut second, signal), (0x303, false));

    // The frozen gateway is a standby, which could claim the host for the write.
    let first = fabric.connect(1);
    signal(Signal::STOP);
    let (mut admin, mut io) = abandon_write(first, 4096);
    retrying(|| second.io.write(1, 4096, &block(NEW)));
    signal(Signal::CONT);
    assert_eq!(admin.complete().unwrap().result, 0x0c_0302, "the gateway asks whether the host is still there");
    assert_eq!(ana_state(&second), 1);

    // The host was still there before the claim, but not after it.
    admin.request_event().unwrap();
    admin.complete().unwrap();
    assert!(!io.has_input().unwrap());
    retrying(|| second.io.write(1, 4096, &block(NEW)));
    admin.request_event().unwrap();
    io.complete().unwrap();
    assert!(holds(&mut second, 4096, NEW));

    // Without the rule that a host answers only on paths that it uses, the write does land.
    let mut first = fabric.connect(1);
    signal(Signal::STOP);
    first.io.submit(Command::for_range(0x01, 1, 8192, 4096), &block(OLD)).unwrap();
    retrying(|| second.io.write(1, 8192, &block(NEW)));
    signal(Signal::CONT);
    first.io.complete().unwrap().checked().unwrap();
    assert!(holds(&mut second, 8192, OLD));
}

#[test]
fn the_wait_for_a_frozen_server_ends_although_the_host_keeps_replacing_its_controller() {
    let mut fabric = Fabric::on(Cluster::start_with("--mdm 1 --sds 2 --sdc 2"));
    let server = add_pool(&fabric.cluster, "sync", 256 * MIB);
    fabric.cluster.expect(0, "volume create single --size 4MiB --pool other");
    fabric.cluster.expect(0, "volume map single web");
    send_signal(server.pid().cast_signed(), Signal::STOP);

    // Each attempt is shorter than the 70 s for which the server may accept the tokens of an earlier path.
    fabric.host.timeout = Some(Duration::from_secs(25));
    let failed_attempts = (0..8).position(|attempt| fabric.connect(1 + attempt % 2).io.write(1, 0, &block(1)).is_ok());
    assert!(failed_attempts.is_some_and(|count| count > 0), "{failed_attempts:?}");
}

#[test]
fn io_continues_on_the_other_path_when_a_gateway_is_killed_stopped_or_disabled() {
    let fabric = Fabric::start();
    let cluster = &fabric.cluster;
    let mut first = fabric.connect(1);
    let mut second = fabric.connect(2);
    first.io.write(1, 0, &block(1)).unwrap();

    let killed = Instant::now();
    cluster.kill("sdc1");
    assert!(holds(&mut second, 0, 1));
    println!("the pause after the kill was {:?}", killed.elapsed());
    second.io.write(1, 0, &block(2)).unwrap();
    wait_for_json(cluster, "gateway list", |rows| !rows[0]["problem"].is_null());
    let status = cluster.expect(8, "status --check");
    assert!(status.contains("gateway sdc1") && !status.contains("only path"), "{status}");
    assert!(stderr(&cluster.run("sdc stats sdc1 -o table", &[])).contains("no statistics"));
    for (object, is_named) in [("cluster", true), ("sdc1", true), ("gateway sdc1", true), ("sdc2", false)] {
        let explanation = cluster.expect(0, &format!("why {object} -o table"));
        assert_eq!(explanation.contains("gateway sdc1: it does not report"), is_named, "{explanation}");
    }

    for object in ["host sdc1", "gateway web"] {
        cluster.expect(3, &format!("why {object}"));
    }

    let _restarted = cluster.start_daemon("sdc1");
    let only_path = "its only path is gateway sdc2";
    wait_for_json(cluster, "status", |status| status["health"] == "ok" && status.to_string().contains(only_path));
    for words in ["status", "why host web", "host list"] {
        assert!(cluster.expect(0, &format!("{words} -o table")).contains(only_path), "{words}");
    }
    first = fabric.connect(1);
    wait_for_json(cluster, "host show web", |host| host["problem"].is_null());
    eventually("the notices of the claim have arrived", || (ana_state(&second) == 1).then_some(()));
    second.events.try_iter().for_each(drop);
    cluster.signal("sdc2", Signal::TERM);
    assert_eq!(second.events.recv_timeout(TIMEOUT), Ok(0x0c_0302), "a stopping gateway tells its hosts");
    assert!(holds(&mut first, 0, 2));

    cluster.wait_until_dead("sdc2");
    let _restarted = cluster.start_daemon("sdc2");
    second = fabric.connect(2);
    first.io.write(1, 0, &block(3)).unwrap();
    cluster.expect(0, "gateway disable sdc1 --yes");
    eventually("its connections end", || first.admin(Command::new(0x18, 0)).err());
    assert!(holds(&mut second, 0, 3));
    wait_for_json(cluster, "status", |status| status["health"] == "ok");
    cluster.expect(0, "gateway disable sdc2 --yes");
    assert!(cluster.expect(8, "status --check").contains("the cluster has no gateway"));
}
