//! Only a blank volume is formatted, and an interrupted `mkfs` is redone only where that is safe.

use std::fs;

use tonic::Code;

use super::{
    fixture::{Claim, Mode, Node, mount_column, read_data, refused, write_data},
    host::sh,
};
use crate::kit::io::{BLOCK, MIB, block, disk_of, expect_block};

/// Writes to the device as `mkfs` would, and creates the file `writing`.
const WRITE: &str = "for device; do :; done; yes | dd of=$device bs=4k seek=256 count=1 conv=fsync; touch writing";
/// Waits for the file `go`, or for the end of the test.
const WAIT: &str = "until rm go 2>/dev/null || [ ! -d bin ]; do sleep 0.05; done";

/// Kills the plugin while `mkfs` is writing. That `mkfs` then runs `rest`, once the file `go` exists.
fn interrupt_mkfs(node: &mut Node, claim: &Claim, rest: &str) {
    node.replace_tool("mkfs.ext4", &format!("{WRITE}; {WAIT}; {rest}"));
    node.stage_until(claim, "writing");
    node.kill_plugin();
    node.restore_tool("mkfs.ext4");
}

fn release_mkfs(node: &Node) {
    fs::write(node.path("go"), "").unwrap();
}

#[test]
fn a_volume_with_data_is_never_formatted() {
    let Some(node) = Node::start() else { return };
    let far = node.create("far", "2560MiB", "ext4");
    let last = 2560 * MIB - BLOCK;
    disk_of(&node.host, "far").write(last, &block(9), true).unwrap();
    refused(node.stage(&far), Code::FailedPrecondition, "holds data");
    expect_block(&mut disk_of(&node.host, "far"), last, 9);

    let claim = node.create("db", "320MiB", "ext4");
    refused(
        node.stage(&Claim { mode: Mode::SingleNodeReaderOnly, ..claim.clone() }),
        Code::FailedPrecondition,
        "read-only",
    );
    node.stage(&claim).unwrap();
    write_data(&claim.staging, "precious").unwrap();
    node.unstage(&claim).unwrap();
    refused(node.stage(&Claim { kind: "xfs", ..claim.clone() }), Code::FailedPrecondition, "holds ext4, not xfs");
    // This is all that `blkid` says about a device that it cannot read.
    node.replace_tool("blkid", "exit 2");
    refused(node.stage(&claim), Code::FailedPrecondition, "holds data");
    node.restore_tool("blkid");
    node.assert_clean();
    node.stage(&claim).unwrap();
    assert_eq!(read_data(&claim.staging), "precious");

    let swap = node.create("swap", "16MiB", "");
    sh(&format!("mkswap {}", node.host.attach("swap").display()));
    refused(node.stage(&swap), Code::FailedPrecondition, "without the driver");
    node.host.expect(0, "volume detach swap");
    refused(node.stage(&swap), Code::FailedPrecondition, "holds swap");
}

#[test]
fn an_interrupted_mkfs_is_awaited_and_redone_but_only_under_its_own_attachment() {
    let Some(mut node) = Node::start() else { return };
    let claim = node.create("redone", "16MiB", "ext4");
    interrupt_mkfs(&mut node, &claim, "sleep 1; touch ended");
    node.replace_tool("mkfs.ext4", "[ -e ended ] && echo \"$@\" >arguments && exec $REAL \"$@\"");
    node.restart_attach_service();
    node.restart_plugin();
    release_mkfs(&node);
    node.stage(&claim).unwrap();
    assert_eq!(mount_column(&claim.staging, "FSTYPE"), "ext4");
    assert!(!fs::read_to_string(node.path("arguments")).unwrap().contains("prezeroed"));
    node.unstage(&claim).unwrap();

    // A format that fails, or whose pod is deleted, leaves a blank volume.
    let claim = node.create("abandoned", "16MiB", "ext4");
    interrupt_mkfs(&mut node, &claim, "");
    node.restart_plugin();
    release_mkfs(&node);
    node.unstage(&claim).unwrap();
    node.replace_tool("mkfs.ext4", &format!("{WRITE}; rm writing; echo 'No space left'; exit 1"));
    refused(node.stage(&claim), Code::Internal, "No space left");
    node.restore_tool("mkfs.ext4");
    node.assert_clean();
    node.stage(&claim).unwrap();
    node.unstage(&claim).unwrap();

    // The node is lost, and the volume is used elsewhere. On the second round, the volume is even attached again.
    for (name, attach) in [("moved", false), ("reattached", true)] {
        let claim = node.create(name, "16MiB", "ext4");
        interrupt_mkfs(&mut node, &claim, "");
        release_mkfs(&node);
        node.force_detach(&claim);
        node.map(name, "--wait", "ext4");
        disk_of(&node.host, name).write(0, &block(5), true).unwrap();
        if attach {
            node.host.attach(name);
        }
        node.restart_plugin();
        refused(node.stage(&claim), Code::FailedPrecondition, "holds data");
        expect_block(&mut disk_of(&node.host, name), 0, 5);
    }
    node.assert_clean();
}
