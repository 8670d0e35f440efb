//! The commands that Linux uses, and changes of a host's volumes while it is connected.

use pflex_jepsen::nvme::{Command, Controller, DISCOVERY_NQN, Host, Queue};
use serde_json::json;

use crate::{
    kit::{
        io::{MIB, TIMEOUT, disk_of, eventually, wait_for_json},
        stderr,
    },
    nvme::fabric::{Fabric, ana_state, namespaces, status},
};

#[test]
fn a_host_uses_its_volumes_and_follows_their_changes() {
    let fabric = Fabric::start();
    let mut controller = fabric.connect(1);
    data_arrives_as_it_was_written(&fabric, &mut controller);
    only_a_host_with_flow_control_gets_a_completion_after_its_data(&fabric, &mut controller);
    invalid_commands_get_their_status(&mut controller);
    changes_arrive_by_events(&fabric, &mut controller);
    hosts_and_gateways_are_managed(&fabric, &controller);
}

fn data_arrives_as_it_was_written(fabric: &Fabric, controller: &mut Controller) {
    assert_eq!(ana_state(controller), 2);
    let mut model = vec![0_u8; 4 * MIB as usize];
    // In a capsule, in one data PDU, in several, and across two chunks.
    for (seed, (offset, length)) in
        [(512, 512), (8192, 8192), (65536, 65536), (1 << 20, 1 << 20), (0x2f_f000, 1 << 19)].into_iter().enumerate()
    {
        let data: Vec<u8> = (0..length).map(|at| (at % 251 + seed) as u8).collect();
        controller.io.write(1, offset as u64, &data).unwrap();
        model[offset..offset + length].copy_from_slice(&data);
    }
    assert_eq!(ana_state(controller), 1);
    let ranges = [(0x10_0000_u64, 8192_u32), (0x10_4200, 1024)];
    let entry = |(offset, length): (u64, u32)| {
        [&[0; 4], &(length / 512).to_le_bytes(), &(offset / 512).to_le_bytes()[..]].concat()
    };
    // Linux sends a whole page, of which only the announced ranges count.
    let mut list = [ranges[0], ranges[1], (8192, 8192)].map(entry).concat();
    list.resize(4096, 0);
    controller.io.run(Command::new(0x09, 1).dword(10, 1).dword(11, 4), &list).unwrap();
    controller.io.run(Command::for_range(0x08, 1, 0x11_0200, 9216), &[]).unwrap();
    for (offset, length) in ranges.into_iter().chain([(0x11_0200, 9216)]) {
        model[offset as usize..][..length as usize].fill(0);
    }
    controller.io.run(Command::new(0x00, 1), &[]).unwrap();

    // A full queue of large reads needs twice the controller's memory.
    let read = |n: u64| Command::for_range(0x02, 1, n % 4 * MIB, MIB as usize).returning(MIB as usize);
    let ids: Vec<u16> = (0..127).map(|n| controller.io.submit(read(n), &[]).unwrap()).collect();
    for _ in &ids {
        let done = controller.io.complete().unwrap().checked().unwrap();
        let n = ids.iter().position(|id| *id == done.command).unwrap();
        assert!(done.data == model[(n % 4) << 20..][..1 << 20], "read {n}");
    }
    fabric.cluster.expect(0, "volume map db sdc1 --access ro --wait");
    let mut over_nbd = vec![0; model.len()];
    disk_of(&fabric.cluster, "db").read(0, &mut over_nbd).unwrap();
    assert!(over_nbd == model);
}

fn only_a_host_with_flow_control_gets_a_completion_after_its_data(fabric: &Fabric, controller: &mut Controller) {
    let read = Command::for_range(0x02, 1, 512, 512).returning(512);
    let flush = Command::new(0x00, 1);
    let without = controller.io.run(read, &[]).unwrap();
    assert_eq!(without.queue_head, None);
    assert_eq!(controller.io.run(flush, &[]).unwrap().queue_head, Some(u16::MAX));

    let host = Host { flow_control: true, ..fabric.host.clone() };
    let (mut io, _) = Queue::connect(fabric.address(1), &host, &fabric.subsystem_nqn, (controller.id, 2)).unwrap();
    let first = io.run(flush, &[]).unwrap().queue_head.unwrap();
    for sent in 1..=200 {
        let with = io.run(read, &[]).unwrap();
        assert_eq!((with.queue_head, &with.data), (Some((first + sent) % 128), &without.data));
    }
}

fn invalid_commands_get_their_status(controller: &mut Controller) {
    let io = &mut controller.io;
    assert_eq!(status(io.read(1, 64 * MIB - 512, 1024)), 0x80);
    assert_eq!(status(io.read(1, u64::MAX - 511, 1024)), 0x80);
    assert_eq!(status(io.read(2, 0, 512)), 0x0b);
    assert_eq!(status(io.read(1, 0, 2 * MIB as usize)), 0x02);
    assert_eq!(status(io.run(Command::for_range(0x01, 1, 0, 1024), &[1; 512])), 0x0f);
    assert_eq!(status(io.run(Command::new(0x0d, 1), &[])), 0x01, "reservations are not supported");
    for length in [512, 1 << 19] {
        io.corrupt_next_data = true;
        assert_eq!(status(io.write(1, 32 * MIB, &vec![1; length])), 0x22);
    }
    assert_eq!(io.read(1, 32 * MIB, 512).unwrap(), [0; 512]);
    assert_eq!(status(controller.admin(Command::get_log(0x55, 512))), 0x109);
    assert_eq!(controller.admin(Command::new(0x08, 0)).unwrap().result, 1);
}

fn changes_arrive_by_events(fabric: &Fabric, controller: &mut Controller) {
    let change = |controller: &Controller, words: &str, namespace: u32| {
        fabric.cluster.expect(0, words);
        while controller.events.recv_timeout(TIMEOUT).unwrap() != 0x04_0002 {}
        assert_eq!(controller.admin(Command::get_log(0x04, 8)).unwrap().data, u64::from(namespace).to_le_bytes());
        controller.admin(Command::identify(0, namespace)).unwrap().data
    };
    let identifier = controller.admin(Command::identify(3, 1)).unwrap().data;
    let resized = change(controller, "volume resize db --size 128MiB", 1);
    assert_eq!(resized[..8], (128 * MIB / 512).to_le_bytes());
    controller.io.write(1, 127 * MIB, &[9; 512]).unwrap();

    fabric.cluster.expect(0, "snapshot create db@now");
    assert_eq!(change(controller, "volume map db@now web", 2)[99], 1, "write-protected");
    assert_eq!(controller.io.read(2, 127 * MIB, 512).unwrap(), [9; 512]);
    assert_eq!(status(controller.io.write(2, 0, &[1; 512])), 0x20);

    assert_eq!(change(controller, "volume unmap db web", 1), [0; 4096]);
    assert_eq!(status(controller.io.write(1, 0, &[1; 512])), 0x0b);
    change(controller, "volume map db web", 1);
    assert_eq!(namespaces(controller), [1, 2], "the volume has its former NSID");
    assert_eq!(controller.io.read(1, 127 * MIB, 512).unwrap(), [9; 512]);
    let other_path = fabric.connect_with_namespace(2, 2);
    assert_eq!(eventually("the other path has it", || other_path.admin(Command::identify(3, 1)).ok()).data, identifier);
    assert_ne!(other_path.admin(Command::identify(3, 2)).unwrap().data, identifier);
    assert_ne!(other_path.id, controller.id);
}

fn hosts_and_gateways_are_managed(fabric: &Fabric, controller: &Controller) {
    let cluster = &fabric.cluster;
    wait_for_json(cluster, "host show web", |host| {
        host["active_gateway"] == "sdc1" && host["namespaces"][0]["volume"] == "db"
    });
    cluster.expect(0, "status --check");
    for (words, expected) in [
        ("sdc list -o table", "NVMe host"),
        ("why web -o table", "NVMe host"),
        ("topology -o table", "web"),
        ("status -o table", "web: "),
    ] {
        assert!(cluster.expect(0, words).contains(expected), "{words}");
    }
    let warning = |words: &str| stderr(&cluster.run(words, &[]));
    wait_for_json(cluster, "host show web", |host| host["connected_gateways"] == json!(["sdc1"]));
    assert!(warning("cluster upgrade-check").contains("only one path: web"));
    assert!(warning("gateway disable sdc1 --dry-run").contains("the only path of host web"));
    assert!(warning("sdc remove sdc1 --dry-run").contains("sdc1 is a gateway"));
    assert!(warning("host set web --new-secrets").contains("dhchap_secret"));
    assert!(warning("volume unmap db web").contains("may continue after the next map"));
    cluster.expect(0, "volume map db web --access ro");
    assert!(warning("snapshot restore db@now --yes").contains("attached at /dev/disk/by-id/nvme-uuid."));
    assert!(cluster.expect(0, "host connect-command web").starts_with("nvme connect-all "));
    cluster.expect(4, &format!("host create other --nqn {}", fabric.host.nqn));
    cluster.expect(0, &format!("host create web --nqn {} --if-not-exists", fabric.host.nqn));
    cluster.expect(2, "host create other --nqn iqn.1993-08.org.debian:01");
    cluster.expect(2, &format!("host create other --nqn {DISCOVERY_NQN}"));
    cluster.expect(2, "gateway enable web");
    cluster.expect(4, &format!("gateway enable sdc2 --address {}", fabric.address(1)));
    cluster.expect(3, "host remove sdc2 --yes");
    cluster.expect(0, "sdc revoke sdc2");
    assert!(cluster.expect(0, "gateway list").contains("not approved"));
    cluster.expect(0, "gateway disable sdc2 --yes");
    cluster.expect(0, "host rename web shop");
    cluster.expect(4, "host remove shop --yes");
    cluster.expect(0, "volume unmap db shop");
    cluster.expect(0, "volume unmap db@now shop");
    cluster.expect(0, "host remove shop --yes");
    eventually("a removed host is disconnected", || controller.admin(Command::new(0x18, 0)).err());
}
