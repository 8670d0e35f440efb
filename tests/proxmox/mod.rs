//! The plugin for Proxmox VE, in taint mode, on stand-ins for Proxmox's modules and a real cluster. The tests are the
//! Perl files beside this one; `make test-proxmox` runs them on the real modules.

use std::process::Command;

use crate::{attach::host::Host, kit::stderr};

fn run(file: &str) {
    let Some(host) = Host::start("--mdm 1 --sds 2 --sdc 2") else { return };
    run_on(&host, file);
}

pub(crate) fn run_on(host: &Host, file: &str) {
    let mut perl = Command::new("perl");
    perl.arg("-T").arg(format!("{}/tests/proxmox/{file}", env!("CARGO_MANIFEST_DIR")));
    perl.arg(env!("CARGO_BIN_EXE_pflex")).arg(host.dir()).env_remove("XDG_CONFIG_HOME").env("HOME", host.home());
    let output = perl.env_remove("PFLEX_MDM").env_remove("PFLEX_CONTEXT").output().expect("perl runs");
    assert!(output.status.success(), "{}{}", String::from_utf8_lossy(&output.stdout), stderr(&output));
}

#[test]
fn a_storage_is_added_lists_its_own_volumes_and_answers_without_a_quorum() {
    run("storage.t");
}

#[test]
fn disks_are_allocated_grown_snapshotted_cloned_exported_and_freed() {
    run("disks.t");
}

#[test]
fn a_migration_shares_a_disk_and_a_recovery_fences_the_old_node() {
    run("nodes.t");
}
