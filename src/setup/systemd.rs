//! Waits for a started daemon, and provides its systemd unit's helpers for disk ownership, SMART and mounts.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::FileTypeExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use pflex_common::net::{Endpoint, TlsContext, fetch_page};
use pflex_sds::{
    daemon::{ConfigFile, KnownDisks},
    device::{
        physical_disk::PhysicalDisk,
        smart::{self, Smartctl},
    },
};

use super::Account;
use crate::{
    base::{
        error::{Exit, Failure},
        role::Role,
        units::format_duration,
    },
    daemon::Settings,
    output,
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout of one health probe: a daemon that waits for the cluster accepts the connection and does not answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Waits until a daemon reports healthy.
pub(super) fn wait_until_healthy(
    role: Role,
    settings: &Settings,
    timeout: Duration,
    is_running: impl Fn() -> bool,
) -> Result<(), Failure> {
    let started = Instant::now();
    let failed = |exit, why: &str| Failure::new(exit, format!("start the {role}: {why}"));
    let Some((_, endpoint)) = settings.listener("api").or_else(|| settings.listener("management")) else {
        return Ok(());
    };
    let tls = TlsContext::plaintext();
    if let Some(dir) = settings.tls_dir() {
        tls.trust_ca(dir).map_err(|error| failed(Exit::Failed, &error.to_string()))?;
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Failure::io("start the runtime", error))?;
    while !runtime.block_on(is_healthy(&endpoint.wildcard_to_loopback(), &tls)) {
        if !is_running() {
            return Err(failed(Exit::Failed, "the daemon exited"));
        }
        if started.elapsed() > timeout {
            return Err(failed(
                Exit::TimedOut,
                &format!("the daemon is not healthy after {}", format_duration(timeout)),
            ));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Makes the service's user the owner of the configured raw disks; the group `disk` would grant every disk, including
/// the system's. A failure for one disk is only reported, so that the others still serve.
pub(super) fn grant_disks() -> Result<(), Failure> {
    let account = Account::find()?;
    for path in device_paths()? {
        // Only paths in /dev: elsewhere the service account could replace its file with a symlink to another disk.
        let is_disk = path.starts_with("/dev")
            && !path.starts_with("/dev/shm")
            && fs::metadata(&path).is_ok_and(|found| found.file_type().is_block_device());
        if is_disk && let Err(error) = account.chown(&path) {
            eprintln!("cannot change the owner of {}: {error}", path.display());
        }
    }
    Ok(())
}

/// Returns where the server's devices are now. A record of the server can only lead to a disk with a pflex superblock.
fn device_paths() -> Result<Vec<PathBuf>, Failure> {
    let settings = Settings::read(Role::Sds.as_str(), &Role::Sds.system_config())?;
    let Ok(file) = settings.parse::<ConfigFile>() else { return Ok(settings.devices()) };
    Ok(KnownDisks::in_data_dir(&file.data_dir).locate(&file.device).into_iter().map(|entry| entry.path).collect())
}

/// Saves smartctl's output for each disk of the server. Without an output, the server finds no file and says so.
pub(super) async fn check_disks() -> Result<(), Failure> {
    let paths = device_paths()?;
    let disks = paths.iter().filter_map(|path| PhysicalDisk::behind(path));
    let disks: BTreeMap<_, _> =
        disks.map(|disk| (smart::saved_path(Path::new(smart::SAVED_DIR), &disk), disk)).collect();
    let checks = disks.iter().map(async |(path, disk)| match Smartctl::default().run(disk).await {
        Ok(output) => {
            let unfinished = path.with_extension("unfinished");
            fs::write(&unfinished, output).and_then(|()| fs::rename(&unfinished, path))
        }
        Err(why) => {
            eprintln!("{}: {why}", disk.node().display());
            drop(fs::remove_file(path));
            Ok(())
        }
    });
    let saved: std::io::Result<()> = futures::future::join_all(checks).await.into_iter().collect();
    saved.map_err(|error| Failure::io(format!("write to {}", smart::SAVED_DIR), error))
}

/// Prints a systemd drop-in with the mounts that the daemon requires. Raw disks are left out, so that a server still
/// starts when one has failed.
pub(super) fn print_mounts(role: Role) -> Result<(), Failure> {
    let settings = Settings::read(role.as_str(), &role.system_config())?;
    let paths = settings.data_dir().into_iter().chain(settings.tls_dir().map(Path::to_owned)).chain(settings.devices());
    let lines: Vec<_> = paths.filter(|path| !path.starts_with("/dev")).map(|path| requirement(&path)).collect();
    output::write_out(&format!("[Unit]\n{}", lines.concat()))
}

fn requirement(path: &Path) -> String {
    let quoted =
        path.to_string_lossy().replace('\\', "\\\\").replace('"', "\\\"").replace('%', "%%").replace('\n', " ");
    format!("RequiresMountsFor=\"{quoted}\"\n")
}

async fn is_healthy(endpoint: &Endpoint, tls: &TlsContext) -> bool {
    matches!(tokio::time::timeout(PROBE_TIMEOUT, fetch_page(endpoint, "/health", tls)).await, Ok(Ok((200, _))))
}

/// Returns the error that a unit's daemon has printed as it exited. systemd's own messages follow it.
pub(super) fn last_error(unit: &str) -> Option<String> {
    let output = Command::new("journalctl").args(["--unit", unit, "--lines=10", "--output=cat"]).output().ok()?;
    String::from_utf8_lossy(&output.stdout).lines().rev().find_map(|line| line.strip_prefix("error: ")).map(Into::into)
}
