//! `pflex setup disks`, `add-disk`, `replace-disk` and `remove-disk` on loop devices, with a stand-in for smartctl.

use std::{path::Path, process::Command};

/// The process namespace ends all daemons with the script.
const NAMESPACES: [&str; 6] = ["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"];

#[test]
fn disks_are_listed_added_replaced_and_moved_without_losing_data() {
    let probe = Command::new("unshare").args(NAMESPACES).args(["ip", "link", "add", "type", "bridge"]).output();
    let is_refused = !probe.is_ok_and(|output| output.status.success()) || !Path::new("/dev/loop-control").exists();
    if pflex_testing::skip_if(is_refused, "loop devices or network namespaces with a bridge are unavailable") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let output = Command::new("timeout")
        .args(["--signal=KILL", "180", "unshare"])
        .args(NAMESPACES)
        .args(["bash", "-c", include_str!("host_disks.sh")])
        .current_dir(&dir)
        .env_clear()
        .env("PATH", std::env::var("PATH").unwrap() + ":/usr/sbin")
        .env("PROGRAM", env!("CARGO_BIN_EXE_pflex"))
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && stdout.ends_with("passed\n"), "{stdout}{stderr}");
}
