//! `pflex setup` without systemd, on hosts that are network namespaces on one bridge.

use std::process::Command;

/// The process namespace ends all daemons with the script.
const NAMESPACES: [&str; 5] = ["--net", "--pid", "--fork", "--kill-child", "--mount-proc"];

#[test]
fn four_commands_set_up_three_hosts_and_mistakes_spend_nothing() {
    run(include_str!("three_hosts.sh"));
}

#[test]
fn hosts_in_racks_get_votes_and_turns_and_are_reinstalled_and_removed() {
    run(include_str!("racks.sh"));
}

#[test]
fn alerts_are_sent_once_and_outlive_any_host() {
    run(include_str!("alerts.sh"));
}

#[test]
fn hosts_gain_a_network_outlive_a_switch_and_change_their_addresses() {
    run(include_str!("switches.sh"));
}

#[test]
fn hosts_that_were_all_reinstalled_get_their_names_and_data_back() {
    run(include_str!("reinstalled.sh"));
}

fn run(script: &str) {
    let probe = Command::new("unshare").args(NAMESPACES).args(["ip", "link", "add", "type", "bridge"]).output();
    let is_refused = !probe.is_ok_and(|output| output.status.success());
    if pflex_testing::skip_if(is_refused, "network namespaces with a bridge are unavailable") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let output = Command::new("timeout")
        .args(["--signal=KILL", "540", "unshare"])
        .args(NAMESPACES)
        .args(["bash", "-c", &[include_str!("host_namespaces.sh"), script].concat()])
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
