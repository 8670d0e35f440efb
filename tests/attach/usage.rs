//! The commands, what reaches the volume, and bad input.

use std::{
    fs::File,
    os::{fd::AsRawFd, unix::process::CommandExt},
    process::Command,
};

use rustix::process::Signal;
use serde_json::json;

use crate::{
    attach::host::{Host, Mount, has_block, open_direct, sh, size_of, write_block},
    kit::{
        io::{BLOCK, MIB, disk_of, eventually, expect_block, wait_for_json},
        send_signal, stderr,
    },
};

#[test]
fn a_volume_is_mapped_attached_used_and_detached() {
    let Some(host) = Host::start("--mdm 1 --sds 2 --sdc 1") else { return };
    host.expect(0, "volume create db --size 64MiB");
    let device = host.attach("db");
    assert_eq!((&device, size_of(&device)), (&host.attach_root().join("dev/db"), 64 * MIB));
    let node = device.canonicalize().unwrap();
    assert_eq!(host.attach("db").canonicalize().unwrap(), node, "a second attach returns the same device");
    host.refuses(4, "volume attach db --read-only", "already attached read-write");
    wait_for_json(&host, "volume show db", |volume| {
        let shown = &volume["attachments"][0];
        shown["device"] == json!(node) && shown["driver"] == "fuse" && shown["state"] == "active"
    });
    host.wait_for_limit("attachments per host", 1);
    host.wait_for_limit("NBD connections per client", 0);

    let file = open_direct(&device);
    (0..3).for_each(|number| write_block(&file, number, 5).unwrap());
    expect_block(&mut disk_of(&host, "db"), 2 * BLOCK, 5);
    let path = device.display();
    sh(&format!("blkdiscard -f -o 0 -l 4096 {path} && blkdiscard -f -z -o 4096 -l 4096 {path}"));
    assert!(has_block(&file, 0, 0) && has_block(&file, 1, 0) && has_block(&file, 2, 5));
    host.refuses(4, "volume detach db", "is open in");
    drop(file);

    let mount = Mount::new(&device, "mkfs.ext4 -q");
    host.refuses(4, "volume detach db", &format!("is mounted at {}", mount.path().display()));
    host.refuses(4, "volume delete db --yes", "mapped");
    drop(mount);

    host.expect(0, "volume resize db --size 32MiB --discard-data --yes");
    eventually("the device shrinks", || (size_of(&device) == 32 * MIB).then_some(()));
    host.expect(0, "volume rename db old");
    host.expect(0, "volume create db --size 4MiB");
    host.refuses(4, "volume attach db", "another volume");
    host.refuses(0, "volume detach db", "volume old, which was attached as db, is detached");
    host.expect(0, "volume detach old");
    assert!(device.symlink_metadata().is_err());
    assert_eq!(host.json("volume attachments -o json"), json!([]));

    // The client's process still runs under its former name.
    host.expect(0, "sdc rename sdc1 foo");
    host.attach("old");
    host.expect(0, "volume rename old new");
    eventually("the new name detaches it", || {
        stderr(&host.run("volume detach new", &[])).contains("is detached").then_some(())
    });
    // Neither the attachments nor the refused attach have left a mapping.
    host.expect(0, "volume delete new --yes");
    host.expect(0, "volume delete db --yes");
}

#[test]
fn bad_input_is_refused_and_leaves_nothing() {
    let Some(host) = Host::start("--mdm 1 --sds 2 --sdc 2") else { return };
    host.expect(0, "volume create db --size 4MiB");
    host.refuses(3, "volume attach nothing", "nothing");
    host.refuses(3, "volume attach db --sdc sdc9", "no client sdc9");
    host.refuses(3, &format!("volume attach db --client-dir {}", host.dir().display()), "no client runs");
    if !std::path::Path::new("/dev/ublk-control").exists() {
        host.refuses(4, "volume attach db --driver ublk", "not available");
    }
    // By descriptor, because another user may not be able to reach the build directory.
    let binary = File::open(env!("CARGO_BIN_EXE_pflex")).unwrap();
    let mut unprivileged = Command::new(format!("/proc/self/fd/{}", binary.as_raw_fd()));
    let output =
        unprivileged.args(["volume", "attach", "db"]).env_clear().current_dir("/").uid(65_534).output().unwrap();
    assert!(output.status.code() == Some(5) && stderr(&output).contains("root"), "{}", stderr(&output));

    // The other client has the volume open, so neither a writer nor a reader may attach it.
    host.expect(0, "volume map db sdc1 --wait");
    let other = disk_of(&host, "db");
    host.refuses(4, "volume attach db --sdc sdc2", "sdc1");
    host.refuses(4, "volume attach db --sdc sdc2 --read-only", "--shared");
    assert_eq!(host.json("volume attachments -o json"), json!([]));
    host.attach("db --sdc sdc2 --shared");
    host.expect(0, "volume detach db");
    drop(other);
    host.expect(0, "volume unmap db sdc1 --yes");

    host.expect(0, "snapshot create db@a");
    for words in ["db --read-only", "db@a"] {
        let device = host.attach(words);
        assert_eq!(sh(&format!("blockdev --getro {}", device.display())), "1");
        assert!(File::options().write(true).open(&device).and_then(|file| write_block(&file, 0, 1)).is_err());
    }
    let place = format!("attached at {}", host.attach_root().join("dev/db on sdc").display());
    // A busy client may not report its attachment in time, so the dry run is repeated.
    let says = |status: i32, flags: &str, advice: &str| {
        eventually(advice, || {
            let output = host.run(&format!("snapshot restore db@a --dry-run {flags}"), &[]);
            let message = stderr(&output);
            (output.status.code() == Some(status) && message.contains(&place) && message.contains(advice)).then_some(())
        })
    };
    says(4, "--yes", "unmount it there first");
    says(0, "--yes --while-mapped", "must be unmounted");

    let pid = std::fs::read_to_string(host.attach_root().join("run/pid")).unwrap();
    let service = pid.trim().parse().unwrap();
    send_signal(service, Signal::STOP);
    let outputs = ["attach db", "detach none"].map(|words| host.run(&format!("volume {words} --timeout 1s"), &[]));
    send_signal(service, Signal::CONT);
    for output in &outputs {
        assert!(output.status.code() == Some(7) && stderr(output).contains("within 1 s"), "{}", stderr(output));
    }
    assert!(stderr(&outputs[1]).contains("may still complete"));

    host.expect(0, "volume detach db");
    host.expect(0, "volume detach db@a");
    host.expect(0, "snapshot delete db@a --yes");
    host.expect(0, "volume delete db --yes");
}
