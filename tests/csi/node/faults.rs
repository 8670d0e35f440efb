//! Restarts, a detach without an unstage, and a reboot.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::process::{Command, Stdio};

use tonic::Code;

use super::{
    fixture::{Claim, Node, read_data, refused, write_data},
    host::sh,
};
use crate::kit::io::eventually;

/// Returns what is wrong with a volume, according to its statistics.
fn problem(node: &Node, claim: &Claim, path: &Path) -> Option<String> {
    let stats = node.stats(claim, path).unwrap();
    assert!(!stats.usage.is_empty());
    stats.volume_condition.filter(|condition| condition.abnormal).map(|condition| condition.message)
}

#[test]
fn mounts_outlive_the_plugin_the_attach_service_and_the_client() {
    let Some(mut node) = Node::start() else { return };
    let claim = node.create("db", "16MiB", "ext4");
    node.stage(&claim).unwrap();
    let pod = node.publish(&claim, "pod", false).unwrap();
    node.kill_plugin();
    write_data(&pod, "without a plugin").unwrap();

    node.stop_client();
    let writer = std::thread::spawn({
        let pod = pod.clone();
        move || write_data(&pod, "paused")
    });
    node.restart_attach_service();
    // The new plugin collects garbage at once, and must not collect the paused volume.
    node.restart_plugin();
    assert!(problem(&node, &claim, &pod).unwrap().contains("paused"));
    assert!(node.stats(&claim, &pod).unwrap().usage[0].available > 0 && !writer.is_finished());
    node.host.up(0);
    writer.join().unwrap().unwrap();
    eventually("the volume is active", || problem(&node, &claim, &pod).is_none().then_some(()));

    node.stage(&claim).unwrap();
    node.publish(&claim, "pod", false).unwrap();
    assert_eq!((read_data(&pod).as_str(), node.mounts().len()), ("paused", 2));
    node.unpublish(&claim, &pod).unwrap();

    // A container that was started meanwhile has a copy of the staging mount.
    let mut container = Command::new("unshare");
    container.args(["--mount", "sh", "-c", "echo; exec cat"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut container = container.spawn().unwrap();
    std::io::Read::read_exact(container.stdout.as_mut().unwrap(), &mut [0]).unwrap();
    let unstaged = node.unstage(&claim);
    container.wait().unwrap();
    unstaged.unwrap();
    node.assert_clean();
}

#[test]
fn stale_devices_and_mounts_are_replaced_unstaged_or_collected() {
    let Some(mut node) = Node::start() else { return };
    let kinds =
        [("restaged", "xfs"), ("unstaged", "xfs"), ("forgotten", "ext4"), ("raw", "block"), ("healthy", "ext4")];
    let [restaged, unstaged, forgotten, raw, healthy] = kinds.map(|(name, kind)| {
        let claim = node.create(name, "320MiB", kind);
        node.stage(&claim).unwrap();
        let pod = node.publish(&claim, name, kind == "block").unwrap();
        if kind != "block" {
            write_data(&pod, name).unwrap();
        }
        (claim, pod)
    });
    let by_hand = node.create("by-hand", "16MiB", "block");
    node.host.attach("by-hand");
    // The pods keep running.
    let open_files = [&restaged, &unstaged].map(|(_, pod)| fs::File::open(pod.join("data")).unwrap());
    node.kill_plugin();
    for (claim, pod) in [&restaged, &unstaged] {
        node.force_detach(claim);
        assert!(write_data(&pod.join("."), &claim.name).is_err());
        node.map(&claim.name, "--wait", claim.kind);
    }
    [&forgotten.0, &raw.0, &by_hand].into_iter().for_each(|claim| node.force_detach(claim));
    node.restart_plugin();

    eventually("the unmapped volumes are removed", || (node.records().len() == 3).then_some(()));
    assert_eq!((node.state(&forgotten.0), node.state(&raw.0), raw.1.exists()), (None, None, false));
    assert_eq!(node.state(&by_hand).unwrap(), "failed");
    node.host.expect(0, "volume detach by-hand");
    assert_eq!(write_data(&forgotten.1, "lost").unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
    assert!(problem(&node, &forgotten.0, &forgotten.1).unwrap().contains("detached"));
    write_data(&healthy.1, "still healthy").unwrap();

    let (claim, pod) = &restaged;
    assert!(problem(&node, claim, pod).unwrap().contains("IO fails"));
    refused(node.publish(claim, "new", false), Code::FailedPrecondition, "has failed");
    node.stage(claim).unwrap();
    assert_eq!(write_data(pod, "lost").unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
    node.publish(claim, "restaged", false).unwrap();
    assert_eq!((read_data(pod).as_str(), problem(&node, claim, pod)), ("restaged", None));

    // Garbage is also collected while the plugin runs.
    node.force_detach(&healthy.0);
    for (claim, pod) in [&restaged, &unstaged, &forgotten, &raw] {
        node.unpublish(claim, pod).unwrap();
        node.unstage(claim).unwrap();
        assert!(!pod.try_exists().unwrap());
    }
    drop(open_files);
    eventually("the last volume is removed", || node.records().is_empty().then_some(()));
    node.unpublish(&healthy.0, &healthy.1).unwrap();
    node.assert_clean();
}

#[test]
fn after_a_reboot_the_bare_staging_directory_is_not_published() {
    let Some(mut node) = Node::start() else { return };
    let [kept, moved] = ["kept", "moved"].map(|name| node.create(name, "16MiB", "ext4"));
    [&kept, &moved].into_iter().for_each(|claim| node.stage(claim).unwrap());
    write_data(&kept.staging, "kept").unwrap();
    let pod = node.publish(&kept, "pod", false).unwrap();
    // Removing a mount point also ends the copies of its mount in namespaces of other tests.
    node.mounts().iter().for_each(|path| drop(sh(&format!("umount '{path}' && rmdir '{path}' && mkdir '{path}'"))));
    refused(node.publish(&kept, "pod", false), Code::FailedPrecondition, "not staged");

    node.kill_plugin();
    ["kept", "moved"].into_iter().for_each(|name| drop(node.host.expect(0, &format!("volume detach {name}"))));
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    for record in node.records() {
        fs::write(&record, fs::read_to_string(&record).unwrap().replace(boot.trim(), "earlier")).unwrap();
    }
    node.force_detach(&moved);
    node.restart_plugin();
    refused(node.publish(&kept, "pod", false), Code::FailedPrecondition, "no longer exists");
    node.stage(&kept).unwrap();
    node.publish(&kept, "pod", false).unwrap();
    assert_eq!(read_data(&pod), "kept");
    node.unpublish(&kept, &pod).unwrap();
    node.unstage(&kept).unwrap();
    eventually("the record of the other volume is removed", || node.records().is_empty().then_some(()));
    node.assert_clean();
}

#[test]
fn without_its_records_the_plugin_still_unmounts_and_detaches() {
    let Some(mut node) = Node::start() else { return };
    let [active, stale] = ["active", "stale"].map(|name| node.create(name, "16MiB", "ext4"));
    let pods = [&active, &stale].map(|claim| {
        node.stage(claim).unwrap();
        node.publish(claim, &claim.name, false).unwrap()
    });
    fs::write(pods[0].join("data"), "not synced").unwrap();
    node.kill_plugin();
    fs::remove_dir_all(node.path("state")).unwrap();
    node.force_detach(&stale);
    node.restart_plugin();

    for (claim, pod) in [&active, &stale].into_iter().zip(&pods) {
        node.unpublish(claim, pod).unwrap();
        node.unstage(claim).unwrap();
    }
    node.assert_clean();
    node.stage(&active).unwrap();
    assert_eq!(read_data(&active.staging), "not synced");
}

#[test]
fn a_stale_target_is_covered_even_if_the_first_attempt_fails() {
    let Some(node) = Node::start() else { return };
    let claim = node.create("db", "16MiB", "ext4");
    node.stage(&claim).unwrap();
    let pod = node.publish(&claim, "pod", false).unwrap();
    node.replace_tool("mount", "[ -e failed ] && exec $REAL \"$@\"; touch failed; exit 1");
    node.force_detach(&claim);
    eventually("the volume is removed", || node.records().is_empty().then_some(()));
    assert!(node.path("failed").exists());
    assert_eq!(write_data(&pod, "on the node's disk").unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
    node.unpublish(&claim, &pod).unwrap();
    node.assert_clean();
}
