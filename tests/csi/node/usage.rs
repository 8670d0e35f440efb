//! Each call on ext4, XFS and block volumes, clones, and bad input.

use std::fs;
use std::io::ErrorKind;

use pflex_csi::pb;
use tonic::Code;

use super::{
    fixture::{Claim, Mode, Node, mount_column, read_data, refused, write_data},
    host::{has_block, open_direct, sh, size_of, write_block},
};
use crate::kit::io::{MIB, eventually};

const fn mib(count: i64) -> i64 {
    count << 20
}

fn total_bytes(node: &Node, claim: &Claim) -> i64 {
    node.stats(claim, &claim.staging).unwrap().usage[0].total
}

#[test]
fn file_systems_are_staged_published_measured_and_grown() {
    let Some(node) = Node::start() else { return };
    for (requested, kind) in [("", "ext4"), ("xfs", "xfs")] {
        let claim =
            Claim { options: vec!["noatime".into(), "nosuid".into()], ..node.create(kind, "320MiB", requested) };
        (0..2).for_each(|_| node.stage(&claim).unwrap());
        let [pod, again] = [0; 2].map(|_| node.publish(&claim, "pod", false).unwrap());
        assert_eq!((mount_column(&pod, "FSTYPE"), node.mounts().len()), (kind.to_owned(), 2), "{again:?}");
        let before = node.stats(&claim, &pod).unwrap();
        write_data(&pod, &"x".repeat(MIB as usize)).unwrap();
        let after = node.stats(&claim, &pod).unwrap();
        let bytes = after.usage[0];
        let inodes = after.usage[1];
        assert!(bytes.used >= before.usage[0].used + mib(1) && bytes.used + bytes.available <= bytes.total);
        assert_eq!((inodes.unit(), inodes.used), (pb::volume_usage::Unit::Inodes, before.usage[1].used + 1));
        assert!(!after.volume_condition.unwrap().abnormal);

        let reader = node.publish(&claim, "reader", true).unwrap();
        assert_eq!(write_data(&reader, "no").unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
        assert_eq!(read_data(&reader).len(), MIB as usize);
        for path in [&pod, &reader] {
            assert!(mount_column(path, "OPTIONS").contains("nosuid,noatime"), "{path:?}");
        }

        // With nothing to grow, the call needs no `resize2fs`.
        node.replace_tool("resize2fs", "echo 'Permission denied to resize filesystem'; exit 1");
        assert_eq!(node.expand(&claim, mib(320), 0).unwrap(), mib(320));
        node.host.expect(0, &format!("volume resize {kind} --size 640MiB"));
        match kind {
            "ext4" => refused(node.expand(&claim, mib(640), 0), Code::FailedPrecondition, "CAP_SYS_RESOURCE"),
            _ => {
                assert!(node.expand(&claim, mib(640), 0).unwrap() == mib(640) && total_bytes(&node, &claim) > mib(500))
            }
        }
        node.restore_tool("resize2fs");

        refused(node.unstage(&claim), Code::FailedPrecondition, "still published");
        for target in [&pod, &reader, &pod] {
            node.unpublish(&claim, target).unwrap();
            assert!(!target.exists());
        }
        (0..2).for_each(|_| node.unstage(&claim).unwrap());
        node.assert_clean();

        let any = Claim { kind: "", ..claim };
        node.stage(&any).unwrap();
        assert!(read_data(&any.staging).len() == MIB as usize && total_bytes(&node, &any) > mib(500));
        assert_eq!(node.expand(&any, mib(640), 0).unwrap(), mib(640));
        node.unstage(&any).unwrap();
    }
}

#[test]
fn ext4_grows_offline_only_if_the_kernel_refuses_to_grow_it_online() {
    let Some(node) = Node::start() else { return };
    let claim = node.create("db", "16MiB", "ext4");
    node.stage(&claim).unwrap();
    write_data(&claim.staging, "kept").unwrap();
    // The client's cluster map may just be out of date, and the kubelet takes OUT_OF_RANGE as final.
    refused(node.expand(&claim, mib(64), 0), Code::Unavailable, "not 64 MiB");
    node.unstage(&claim).unwrap();
    node.host.expect(0, "volume resize db --size 64MiB");
    let is_64_mib = |volume: pflex_proto::pb::MappedVolumeInfo| volume.size_bytes == 64 * MIB;
    let lookup = || pflex_attach::sdc_socket::lookup(&node.client_dir(), "db").ok()?.volume;
    eventually("the client has the new size", || lookup().is_some_and(is_64_mib).then_some(()));

    for (online, calls) in [("exit 0", "online\n"), ("echo Permission denied to resize; exit 1", "online\noffline\n")] {
        let if_mounted = format!("if findmnt --source $1; then echo online >>calls; {online}; fi");
        node.replace_tool("resize2fs", &format!("{if_mounted}; echo offline >>calls; exec $REAL $1"));
        node.stage(&claim).unwrap();
        assert_eq!(fs::read_to_string(node.path("calls")).unwrap(), calls);
        assert_eq!(total_bytes(&node, &claim) > mib(32), calls.contains("offline"));
        assert_eq!(read_data(&claim.staging), "kept");
        fs::remove_file(node.path("calls")).unwrap();
        node.unstage(&claim).unwrap();
    }
    node.assert_clean();
}

#[test]
fn a_block_volume_is_published_read_write_and_read_only_and_grown() {
    let Some(node) = Node::start() else { return };
    let claim = Claim { mode: Mode::MultiNodeMultiWriter, ..node.create("raw", "16MiB", "block") };
    node.stage(&claim).unwrap();
    let [writer, reader] = [("writer", false), ("reader", true)].map(|(pod, readonly)| {
        node.publish(&claim, pod, readonly).unwrap();
        node.publish(&claim, pod, readonly).unwrap()
    });
    write_block(&open_direct(&writer), 3, 7).unwrap();
    assert!(write_block(&open_direct(&reader), 3, 8).is_err());
    assert!(has_block(&open_direct(&reader), 3, 7));

    node.host.expect(0, "volume resize raw --size 32MiB");
    assert_eq!(node.expand(&claim, mib(32), 0).unwrap(), mib(32));
    assert_eq!([size_of(&writer), size_of(&reader)], [32 * MIB; 2]);
    // The kubelet passes a device file of its own.
    let device = node.host.attach_root().join("dev/raw").canonicalize().unwrap();
    for path in [&writer, &reader, &device] {
        assert_eq!(node.stats(&claim, path).unwrap().usage[0].total, mib(32));
    }
    let stacked = || sh(&format!("losetup -n -O NAME -j {}", device.display()));
    let view = stacked();
    assert_eq!(view.lines().count(), 1);

    for target in [writer, reader] {
        node.unpublish(&claim, &target).unwrap();
        assert!(!target.exists());
    }
    node.unstage(&claim).unwrap();
    assert!(!stacked().lines().any(|name| name == view));
    node.assert_clean();
}

#[test]
fn clones_of_a_mounted_volume_are_mounted_beside_it_and_grown() {
    let Some(node) = Node::start() else { return };
    for kind in ["ext4", "xfs"] {
        let source = node.create(kind, "320MiB", kind);
        node.stage(&source).unwrap();
        write_data(&source.staging, "source").unwrap();
        node.host.expect(0, &format!("volume clone {kind} {kind}-large"));
        node.host.expect(0, &format!("volume clone {kind} {kind}-reader"));
        node.host.expect(0, &format!("volume resize {kind}-large --size 640MiB"));

        let large = node.map(&format!("{kind}-large"), "--wait", kind);
        node.stage(&large).unwrap();
        assert_eq!(read_data(&large.staging), "source");
        assert!(total_bytes(&node, &large) > mib(500) && total_bytes(&node, &source) < mib(320));

        // Its journal needs a replay, which a read-only device does not allow.
        let reader = node.map(&format!("{kind}-reader"), "--wait --access ro", kind);
        let reader = Claim { mode: Mode::MultiNodeReaderOnly, ..reader };
        refused(node.stage(&reader), Code::FailedPrecondition, "journal");
        let reader = Claim { options: vec!["norecovery".into()], ..reader };
        node.stage(&reader).unwrap();
        let pod = node.publish(&reader, "pod", false).unwrap();
        assert_eq!(fs::create_dir(pod.join("new")).unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
        assert_eq!(node.expand(&reader, mib(320), 0).unwrap(), mib(320));
        node.host.expect(0, &format!("volume resize {kind}-reader --size 640MiB"));
        refused(node.expand(&reader, mib(640), 0), Code::FailedPrecondition, "read-only");
        node.unpublish(&reader, &pod).unwrap();
        [&source, &large, &reader].into_iter().for_each(|claim| node.unstage(claim).unwrap());

        let replayed = Claim { mode: Mode::MultiNodeReaderOnly, ..large };
        node.stage(&replayed).unwrap();
        assert_eq!(read_data(&replayed.staging), "source");
        node.unstage(&replayed).unwrap();
    }
    node.assert_clean();
}

#[test]
fn volumes_are_staged_concurrently_and_repeated_calls_join() {
    let Some(node) = Node::start() else { return };
    let claims: Vec<_> = (0..6).map(|number| node.create(&format!("v{number}"), "16MiB", "ext4")).collect();
    // Each `mkfs` waits until all have started.
    let barrier = "echo >>started; until [ $(wc -l <started) -ge 6 ]; do [ -d bin ] || exit 1; sleep 0.1; done";
    node.replace_tool("mkfs.ext4", &format!("{barrier}; exec $REAL \"$@\""));
    for call in [Node::stage, Node::unstage] {
        std::thread::scope(|scope| {
            for claim in claims.iter().chain(&claims) {
                scope.spawn(|| call(&node, claim).unwrap());
            }
        });
    }
    assert_eq!(fs::read_to_string(node.path("started")).unwrap().len(), claims.len());
    node.assert_clean();
}

#[test]
fn bad_input_and_conflicts_get_the_codes_of_the_specification() {
    let Some(node) = Node::start() else { return };
    let info = node.call(async |mut plugin| plugin.node_get_info(pb::NodeGetInfoRequest {}).await).unwrap();
    assert_eq!((info.node_id.as_str(), info.max_volumes_per_node), ("sdc1", 4096));
    let offered = node.call(async |mut plugin| plugin.node_get_capabilities(pb::NodeGetCapabilitiesRequest {}).await);
    assert_eq!(offered.unwrap().capabilities.len(), 5);

    let claim = Claim { mode: Mode::SingleNodeSingleWriter, ..node.create("db", "16MiB", "ext4") };
    let with = |change: &dyn Fn(&mut Claim)| {
        let mut changed = claim.clone();
        change(&mut changed);
        changed
    };
    node.host.expect(0, "volume create unmapped --size 16MiB");
    let foreign = with(&|claim| claim.id.replace_range(..36, &uuid::Uuid::nil().to_string()));
    std::thread::scope(|scope| {
        scope.spawn(|| refused(node.stage(&node.claim("unmapped", "ext4")), Code::NotFound, "not mapped"));
        refused(node.stage(&foreign), Code::NotFound, "another cluster");
    });
    refused(node.stage(&with(&|claim| claim.id.clear())), Code::InvalidArgument, "no volume id");
    refused(node.stage(&with(&|claim| claim.id = "db".into())), Code::NotFound, "no volume");
    refused(node.stage(&with(&|claim| claim.staging = "here".into())), Code::InvalidArgument, "absolute");
    let unshared = with(&|claim| claim.staging = node.path("unshared/globalmount"));
    refused(node.stage(&unshared), Code::FailedPrecondition, "csi.kubeletDir");
    refused(node.stage(&with(&|claim| claim.kind = "btrfs")), Code::InvalidArgument, "not supported");
    refused(node.stage(&with(&|claim| claim.kind = "xfs")), Code::FailedPrecondition, "at least 300 MiB");
    refused(node.stage(&with(&|claim| claim.options = vec!["nonsense".into()])), Code::Internal, "mountOptions");
    refused(node.publish(&claim, "pod", false), Code::FailedPrecondition, "not staged");
    refused(node.expand(&claim, 0, 0), Code::NotFound, "not staged");
    node.assert_clean();

    node.stage(&claim).unwrap();
    let block = with(&|claim| claim.kind = "block");
    let other = node.create("other", "16MiB", "ext4");
    refused(node.publish(&claim, "unshared/pod", false), Code::FailedPrecondition, "csi.kubeletDir");
    let elsewhere = with(&|claim| claim.staging = other.staging.clone());
    refused(node.stage(&block), Code::AlreadyExists, "already staged");
    refused(node.stage(&with(&|claim| claim.kind = "xfs")), Code::AlreadyExists, "already staged");
    refused(node.stage(&elsewhere), Code::FailedPrecondition, "already staged");
    refused(node.stage(&Claim { staging: claim.staging.clone(), ..other.clone() }), Code::AlreadyExists, "mounted");
    refused(node.publish(&block, "pod", false), Code::FailedPrecondition, "staged as ext4");
    let pod = node.publish(&claim, "pod", false).unwrap();
    refused(node.publish(&claim, "pod", true), Code::AlreadyExists, "other options");
    refused(node.publish(&claim, "second", false), Code::FailedPrecondition, "one pod");
    refused(node.stats(&claim, "some/path".as_ref()), Code::NotFound, "some/path");
    refused(node.stats(&other, &pod), Code::NotFound, "not staged");
    refused(node.expand(&claim, -1, 0), Code::InvalidArgument, "negative");
    refused(node.expand(&claim, mib(4), mib(8)), Code::OutOfRange, "limit");

    // Calls for another volume, cluster or path succeed and change nothing.
    [&other, &foreign].into_iter().for_each(|volume| node.unpublish(volume, &pod).unwrap());
    [&elsewhere, &foreign].into_iter().for_each(|volume| node.unstage(volume).unwrap());
    assert_eq!(node.mounts().len(), 2);
    node.unpublish(&claim, &pod).unwrap();

    fs::create_dir(&pod).unwrap();
    write_data(&pod, "a user's").unwrap();
    [pod.clone(), pod.join("data")].iter().for_each(|path| node.unpublish(&claim, path).unwrap());
    assert_eq!(read_data(&pod), "a user's");
    node.unstage(&claim).unwrap();
    node.assert_clean();
}
