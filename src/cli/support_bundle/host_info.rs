//! Collects this host's part of a support bundle: system information, and its daemons' configurations and logs.

use std::{
    fs::{self, File},
    io::{self, Read as _, Seek as _, SeekFrom},
    path::{Path, PathBuf},
};

use pflex_common::{clock::wall_ms, host_and_process_info};
use tokio::process::Command;

use super::{Archive, Args, CommandEnv, Part, output_of, redact};
use crate::{
    base::{error::Failure, role::Role, text_file, units::format_time},
    local,
};

/// Only the tail of each daemon's log file is collected: days of normal operation, yet small enough to send.
const MAX_LOG_BYTES: u64 = 16 << 20;
const MAX_JOURNAL_LINES: u32 = 100_000;

const PROGRAMS: [(&str, &str, &[&str]); 3] = [
    ("host/disks.txt", "lsblk", &["--output", "NAME,SIZE,TYPE,ROTA,MODEL,MOUNTPOINT"]),
    ("host/file-systems.txt", "df", &["--local", "--print-type", "--human-readable"]),
    ("host/network.txt", "ip", &["-stats", "address"]),
];

pub(super) async fn collect(archive: &mut Archive, args: &Args, env: &CommandEnv) -> Result<(), Failure> {
    let about = format!(
        "pflex {}\ncollected {}\n{:#?}\n",
        env!("CARGO_PKG_VERSION"),
        format_time(wall_ms()),
        host_and_process_info::info()
    );
    archive.add("host/version.txt", Ok(about.into()))?;
    for (name, program, arguments) in PROGRAMS {
        archive.add(name, output_of(Command::new(program).args(arguments)).await)?;
    }

    let local = env.target.members(&env.tls).ok().and_then(|members| local::directory_of(&members.mdm));
    let processes = local.and_then(|dir| fs::read_dir(dir).ok()).into_iter().flatten().flatten();
    let processes: Vec<PathBuf> = processes.map(|entry| entry.path()).collect();
    let packaged = Role::ALL.into_iter().flat_map(|role| [role.system_config(), role.joined_config()]);
    let configs = packaged.chain(processes.iter().map(|dir| dir.join("config.toml")));
    for path in configs.filter(|path| path.exists()).chain(args.config.iter().cloned()) {
        archive.add(&archive_path("config", &path), read_redacted_config(&path))?;
    }
    let logs = processes.iter().map(|dir| dir.join("log"));
    for path in logs.filter(|path| path.exists()).chain(args.log.iter().cloned()) {
        archive.add(&archive_path("logs", &path), tail(&path).map_err(|error| error.to_string()))?;
    }

    for unit in Role::ALL.into_iter().filter(|role| role.system_config().exists()).map(Role::unit) {
        let since = format!("--since=-{}s", args.since.as_secs());
        let lines = format!("--lines={MAX_JOURNAL_LINES}");
        // With --since, journalctl's --lines keeps the newest lines only if --reverse is given too.
        let journal = ["--unit", &unit, &since, &lines, "--reverse", "--output=short-iso"];
        let newest_first = output_of(Command::new("journalctl").args(journal)).await;
        let in_order = |text: Vec<u8>| text.split_inclusive(|byte| *byte == b'\n').rev().collect::<Vec<_>>().concat();
        archive.add(&format!("logs/{unit}.log"), newest_first.map(in_order))?;
        let status = output_of(Command::new("systemctl").args(["status", "--lines=0", &unit])).await;
        archive.add(&format!("host/{unit}.txt"), status)?;
    }
    Ok(())
}

/// A file's name in the support bundle: its absolute path under `folder`, so that names are unique.
fn archive_path(folder: &str, path: &Path) -> String {
    format!("{folder}{}", fs::canonicalize(path).unwrap_or_else(|_| Path::new("/").join(path)).display())
}

fn read_redacted_config(path: &Path) -> Part {
    let text = text_file::read("configuration", path).map_err(|failure| failure.to_string())?;
    let table =
        text.parse().map_err(|_| "not valid TOML, so its secrets cannot be redacted; see `pflex config check`")?;
    Ok(redact::configuration(table).into())
}

fn tail(path: &Path) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let mut bytes = Vec::new();
    let skipped = file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(MAX_LOG_BYTES)))?;
    file.take(MAX_LOG_BYTES).read_to_end(&mut bytes)?;
    // Drop the log's first line if it was cut: redaction would not recognize half of a secret.
    let partial = bytes.iter().position(|byte| *byte == b'\n').filter(|_| skipped > 0).map_or(0, |end| end + 1);
    Ok(bytes.split_off(partial))
}
