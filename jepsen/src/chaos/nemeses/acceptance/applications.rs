//! Faults under applications, which must lose nothing that they have synced.

use std::{process::Command, time::Duration};

use super::{
    await_health,
    load::{Job, Volume},
    reconfigure, require,
    sandbox::Sandbox,
    terminate,
};
use crate::{
    chaos::nemeses::{
        Round,
        steps::{self, FIRST_CLIENT},
    },
    cluster::ClusterError,
};

const ACKED_WRITES: &str = include_str!("../../../../../scripts/test/acked_writes.py");

pub(super) fn crash(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let volume = Volume::create(round, "load", 64)?;
    let start = |round: &Round<'_>, verb, more: &[&str]| {
        Job::start(round, Command::new("python3").args(["-c", ACKED_WRITES, verb, &volume.uri(), "acked"]).args(more))
    };
    let writer = start(round, "write", &[&round.options.time.as_secs().to_string()])?;
    round.hold(round.options.time / 4);
    steps::kill_all(round)?;
    let written = writer.wait(round)?;
    round.cluster.up()?;
    let mut disk = volume.open(round, 60)?;
    let checked = start(round, "check", &[])?.wait(round)?;
    round.expect(true, format!("{written}; {checked}"));

    let state = std::fs::read(round.cluster.dir().join("acked")).unwrap_or_default();
    let state: serde_json::Value = serde_json::from_slice(&state).unwrap_or_default();
    let acknowledged = state["blocks"].as_object().into_iter().flatten().find(|(_, writes)| writes[0] != 0);
    let block = acknowledged.and_then(|(block, _)| block.parse::<u64>().ok());
    require(block.is_some_and(|block| disk.write(block * 4096, &[0; 4096], true).is_ok()), "cannot plant a loss")?;
    let is_found = start(round, "check", &[])?.wait(round).is_err_and(|why| why.to_string().ends_with(" 1 wrong"));
    round.expect(is_found, "the checker finds a planted loss");
    Ok(())
}

pub(super) fn full(round: &mut Round<'_>) -> Result<(), ClusterError> {
    reconfigure(round, FIRST_CLIENT, |text| format!("full_wait_s = 2\n{text}"))?;
    // The ballast takes most of the space, so that each file system fills up quickly.
    Volume::create(round, "ballast", 1024)?.fill(round, 900)?;
    for (kind, options) in [("ext4", "discard"), ("ext4", "nodiscard,noatime"), ("xfs", "noatime")] {
        let shell = attach(round, kind, 4096, include_str!("full.sh"))?;
        shell.run(round, &format!("full_fill {kind} {options}"))?;
        round.cluster.wait_while_running(Duration::from_secs(20), || {
            let status = round.cluster.expect("status", &[]).unwrap_or_else(|error| error.to_string());
            let is_critical = status.lines().any(|line| line.contains("critical") && line.contains("it is full"));
            require(is_critical, "a full pool is not critical")
        })?;
        conclude(round, &shell, "full_recover")?;
        round.cluster.expect(&format!("volume unmap {kind} {FIRST_CLIENT} --wait"), &[])?;
        round.cluster.expect("volume delete --yes", &[kind])?;
    }
    // A nearly full pool is not healthy.
    round.cluster.expect(&format!("volume unmap ballast {FIRST_CLIENT} --wait"), &[])?;
    round.cluster.expect("volume delete ballast --yes", &[]).map(drop)
}

pub(super) fn restarts(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let shell = attach(round, "files", 1024, include_str!("files.sh"))?;
    shell.run(round, "files_begin")?;
    for _ in 0..10 {
        terminate(round, FIRST_CLIENT)?;
        steps::start(round, FIRST_CLIENT)?;
        shell.run(round, "files_go_on")?;
    }
    conclude(round, &shell, "files_end")
}

pub(super) fn postgres(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let shell = attach(round, "database", 4096, include_str!("postgres.sh"))?;
    shell.run(round, "postgres_begin")?;
    for process in round.cluster.processes() {
        for how in ["stop", "kill"] {
            if how == "stop" { terminate(round, process) } else { steps::kill(round, process) }?;
            // The database blocks while its client is down.
            if process != FIRST_CLIENT {
                shell.run(round, &format!("postgres_goes_on 'after {how} of {process}'"))?;
            }
            steps::start(round, process)?;
            await_health(round.cluster, 120)?;
            shell.run(round, &format!("postgres_goes_on 'after {how} of {process} and its start'"))?;
        }
    }
    steps::kill_all(round)?;
    round.cluster.up()?;
    shell.run(round, "postgres_goes_on 'after everything was killed at once'")?;
    conclude(round, &shell, "postgres_end")
}

/// Creates a volume, and attaches it in a new shell with this script.
fn attach(round: &Round<'_>, name: &'static str, mib: u64, script: &str) -> Result<Sandbox, ClusterError> {
    let volume = Volume::create(round, name, mib)?;
    let shell = Sandbox::start(round.cluster, script)?;
    shell.run(round, &format!("disk_attach {name} {}", volume.server.port())).map(|_| shell)
}

/// Runs a script's last step, whose result says what it has verified.
fn conclude(round: &mut Round<'_>, shell: &Sandbox, step: &str) -> Result<(), ClusterError> {
    shell.run(round, step).map(|result| round.expect(true, result))
}
