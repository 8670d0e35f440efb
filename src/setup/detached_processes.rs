//! Runs a host's daemons without systemd, as `pflex up` does: detached, with a pid file and a log in each directory.

use std::{
    net::TcpStream,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use rustix::process::Signal;

use crate::{
    base::{
        error::{Exit, Failure},
        role::Role,
        units::format_duration,
    },
    daemon::{
        PID_FILE, RunningDaemon, Settings,
        join_flags::{check_address, console_address},
    },
    host::process,
};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) fn find(dir: &Path) -> Result<Option<RunningDaemon>, Failure> {
    RunningDaemon::find(&dir.join("pid"))
}

pub(super) fn log_file(dir: &Path) -> PathBuf {
    dir.join("log")
}

/// Starts the daemon in `dir` unless it runs, and waits until it listens.
pub(super) fn start(role: Role, config: &Path, dir: &Path, timeout: Duration) -> Result<(), Failure> {
    if let Some(running) = find(dir)?
        && !running.wait(process::EXIT_WAIT)?
    {
        return Ok(());
    }
    let settings = Settings::read(role.as_str(), config)?;
    let port = match role {
        Role::Mgmt => Some(console_address(&settings)),
        Role::Mdm => settings.listener("api").map(|(_, api)| api),
        Role::Sds | Role::Sdc => settings.listener("management").map(|(_, management)| management),
    };
    // The first address may be absent while its cable is out, and must then not be looked for on other hosts.
    let present = settings.networks.as_slice().iter().find(|address| check_address(&address.host).is_ok());
    let port = port.map(|port| match present.filter(|_| check_address(port.host()).is_err()) {
        Some(address) => format!("{}:{}", address.host, port.port()),
        None => port.wildcard_to_loopback().to_string(),
    });
    let failed = |error| Failure::io(format!("start the {role}"), error);
    let log = log_file(dir);
    let (mut command, log_start) = process::daemon_command(role.as_str(), config, log.clone()).map_err(failed)?;
    command.arg("--set").arg(format!("{PID_FILE}={}", dir.join("pid").display()));
    let mut child = command.spawn().map_err(failed)?;
    let started = Instant::now();
    let see_log = format!("its log is {}", log.display());
    loop {
        let listens = port.as_ref().is_none_or(|port| TcpStream::connect(port).is_ok());
        // The pause also lets a daemon exit whose port another process answers.
        std::thread::sleep(POLL_INTERVAL);
        if let Some(status) = child.try_wait().map_err(failed)? {
            let words = process::last_error_line(&log, log_start).unwrap_or_else(|| status.to_string());
            let why = format!("the {role} did not start: {words}");
            return Err(Failure::new(process::exit_of(status.code()), why).remedy(see_log));
        }
        if listens && find(dir)?.is_some() {
            return Ok(());
        }
        if started.elapsed() > timeout {
            let why = format!("the {role} does not listen after {}", format_duration(timeout));
            return Err(Failure::new(Exit::TimedOut, why).remedy(see_log));
        }
    }
}

pub(super) fn stop(role: Role, dir: &Path, timeout: Option<Duration>) -> Result<(), Failure> {
    process::terminate(Vec::from_iter(find(dir)?.map(|found| (role, found))), timeout.unwrap_or(process::STOP_GRACE))
}

pub(super) fn reload(dir: &Path) -> Result<(), Failure> {
    find(dir)?.map_or(Ok(()), |running| running.signal(Signal::HUP))
}
