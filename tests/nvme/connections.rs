//! Queues, hosts and gateways that come and go.

use pflex_jepsen::nvme::{Command, Controller, DISCOVERY_NQN, Queue};

use crate::{
    kit::{
        io::{block, eventually, has_finding, wait_for_json},
        stderr,
    },
    nvme::fabric::{Fabric, retrying, status},
};

#[test]
fn an_idle_queue_closes_alone_and_a_busy_one_ends_its_controller() {
    let fabric = Fabric::start();
    let mut path = fabric.connect(1);
    let id = path.id;
    let second = || {
        eventually("queue 2 is free", || {
            Queue::connect(fabric.address(1), &fabric.host, &fabric.subsystem_nqn, (id, 2)).ok()
        })
        .0
    };
    for stamp in 1..=3 {
        let mut queue = second();
        retrying(|| queue.write(1, 0, &block(stamp)));
        drop(queue);
        assert!(path.io.read(1, 0, 4096).unwrap() == block(stamp));
    }
    // This write waits for data that never comes.
    second().submit(Command::for_range(0x01, 1, 0, 1 << 20), &vec![1; 1 << 20]).unwrap();
    eventually("the admin queue ends", || path.admin(Command::identify(1, 0)).err());
}

#[test]
fn a_host_without_paths_is_a_finding_unless_it_disconnected_in_order() {
    let fabric = Fabric::start();
    let cluster = &fabric.cluster;
    let mut path = fabric.connect(1);
    retrying(|| path.io.write(1, 0, &block(1)));
    let uuid = uuid::Uuid::from_slice(&path.admin(Command::identify(3, 1)).unwrap().data[24..40]).unwrap();
    let device = format!("/dev/disk/by-id/nvme-uuid.{uuid}");
    assert!(cluster.expect(0, "host show web").contains(&device));
    let wait_for_state = |state: &str| {
        wait_for_json(cluster, "volume show db", |it| {
            it["attachments"][0]["path"] == *device && it["attachments"][0]["state"] == state
        })
    };
    wait_for_state("active");

    drop(path);
    wait_for_state("paused");
    wait_for_json(cluster, "event list", |events| events.to_string().contains("IO is interrupted: it has lost all"));
    // No process remembers the connection.
    ["mdm1", "sdc1"].into_iter().for_each(|process| cluster.kill(process));
    cluster.up(0);
    wait_for_json(cluster, "status", |it| has_finding(it, "host-no-path") && it["health"] == "degraded");
    assert!(stderr(&cluster.run("volume unmap db web", &[])).contains(&device));
    cluster.expect(0, "volume map db web");

    let mut path = fabric.connect_with_namespace(2, 2);
    assert_eq!(status(path.io.write(1, 0, &block(2))), 0x0b, "a write that was queued before the unmap");
    assert!(retrying(|| path.io.read(2, 0, 4096)) == block(1));
    path.shut_down().unwrap();
    wait_for_json(cluster, "event list", |events| events.to_string().contains("host.disconnect"));
    cluster.expect(0, "gateway disable sdc2 --yes");
    assert!(!has_finding(&cluster.json("status -o json"), "host-no-path"));
}

#[test]
fn a_connected_host_keeps_its_namespace_id_when_a_new_leader_maps_it() {
    let fabric = Fabric::start();
    let cluster = &fabric.cluster;
    let mut path = fabric.connect(1);
    retrying(|| path.io.write(1, 0, &block(1)));
    cluster.expect(0, "volume unmap db web");
    // The request waits for the leader, and so usually arrives before the gateway's first report.
    cluster.kill("mdm1");
    let _mdm = cluster.start_daemon("mdm1");
    cluster.expect(0, "volume map db web --timeout 2m");
    assert_eq!(cluster.json("host show web -o json")["namespaces"][0]["nsid"], 1);
}

#[test]
fn a_host_that_returns_to_its_gateway_counts_as_connected_without_new_io() {
    let fabric = Fabric::start();
    let cluster = &fabric.cluster;
    let mut path = fabric.connect(1);
    retrying(|| path.io.write(1, 0, &block(1)));
    path.shut_down().unwrap();
    wait_for_json(cluster, "event list", |events| events.to_string().contains("host.disconnect"));
    let path = fabric.connect(1);
    wait_for_json(cluster, "host show web", |host| host["active_gateway"] == "sdc1");
    drop(path);
    wait_for_json(cluster, "status", |it| has_finding(it, "host-no-path") && it["health"] == "degraded");
}

#[test]
fn a_discovery_controller_announces_a_new_gateway_again_when_it_listens() {
    let fabric = Fabric::start();
    let cluster = &fabric.cluster;
    cluster.expect(0, "gateway disable sdc2 --yes");
    cluster.kill("sdc2");
    let gateways = |queue: &mut Queue| queue.run(Command::get_log(0x70, 1024), &[]).unwrap().data[8];
    let mut discovery = eventually("one gateway is left", || {
        let (mut queue, _) = Queue::connect_admin(fabric.address(1), &fabric.host, DISCOVERY_NQN).unwrap();
        (gateways(&mut queue) == 1).then_some(queue)
    });
    assert_eq!(discovery.run(Command::identify(1, 0), &[]).unwrap().data[95], 0x80);
    discovery.run(Command::new(0x09, 0).dword(10, 0x0b).dword(11, 1 << 31), &[]).unwrap();
    let next_notice = |queue: &mut Queue| {
        queue.request_event().unwrap();
        assert_eq!(queue.complete().unwrap().result, 0x70_f002);
    };
    cluster.expect(
        0,
        &format!(
            "gateway enable sdc2 --address {} --discovery-port {}",
            fabric.address(2),
            fabric.address(2).port() + 1
        ),
    );
    next_notice(&mut discovery);
    while gateways(&mut discovery) < 2 {
        next_notice(&mut discovery);
    }

    // As udev does, try once after each notice.
    let _gateway = cluster.start_daemon("sdc2");
    next_notice(&mut discovery);
    while Controller::connect(fabric.address(2), &fabric.host, &fabric.subsystem_nqn).is_err() {
        next_notice(&mut discovery);
    }
}
