//! What a secured cluster with TLS allows to callers from other hosts, to relays on its own host, and to browsers.
//!
//! Each test is a script that runs after `setup.sh`, in a network namespace of its own.

use std::{env::var, process::Command};

fn run(script: &str) {
    let is_refused =
        !Command::new("unshare").args(["--net", "ip", "link"]).output().is_ok_and(|it| it.status.success());
    if pflex_testing::skip_if(is_refused, "network namespaces are unavailable") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let script = format!("{}{script}echo passed", include_str!("setup.sh"));
    let output = Command::new("timeout")
        .args(["--kill-after=10", "180", "unshare", "--net", "bash", "-c", &script])
        .current_dir(&dir)
        .env_clear()
        .env("PATH", path_with_nginx())
        .env("HOME", dir.path())
        .env("PROGRAM", env!("CARGO_BIN_EXE_pflex"))
        .env("DOCS", concat!(env!("CARGO_MANIFEST_DIR"), "/docs"))
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && stdout.ends_with("passed\n"), "{stdout}{stderr}");
}

/// Returns `PATH` extended with the cache directory into which `make setup` unpacks nginx.
fn path_with_nginx() -> String {
    let cache = var("XDG_CACHE_HOME").unwrap_or_else(|_| var("HOME").unwrap_or_default() + "/.cache");
    format!("{}:/usr/sbin:{cache}/pflex/nginx/usr/sbin", var("PATH").unwrap())
}

#[test]
fn a_login_without_the_ca_certificate_does_not_send_the_password() {
    run(include_str!("password.sh"));
}

#[test]
fn changing_a_log_filter_needs_the_role_operator_and_makes_an_event() {
    run(include_str!("log_filter.sh"));
}

#[test]
fn without_loopback_trust_root_needs_credentials_and_the_cluster_still_works() {
    run(include_str!("loopback.sh"));
}

#[test]
fn a_joined_console_serves_browsers_the_command_line_and_the_documented_proxy() {
    // Without nginx, the script leaves out only the proxy.
    let nginx = Command::new("nginx").arg("-v").env("PATH", path_with_nginx()).output().ok();
    pflex_testing::found_or_skip(nginx, "the proxy needs nginx, which `make setup` unpacks");
    run(include_str!("console.sh"));
}

#[test]
fn idle_connections_do_not_block_the_ports_of_servers_clients_or_the_console() {
    run(include_str!("idle.sh"));
}

#[test]
fn a_spare_joins_by_token_takes_over_and_recovers_the_cluster() {
    run(include_str!("spare.sh"));
}
