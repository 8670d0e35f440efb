//! An SDS or SDC that belongs to one workload, so that the workload can use it without disturbing the others.
//!
//! It runs on its client's admin host, and no other nemesis aims at it.

use std::{
    fs::{self, File},
    io,
    net::{SocketAddr, TcpListener},
    path::{Path, PathBuf},
    process::Child,
    sync::{Mutex, MutexGuard},
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};

use super::Client;
use crate::cluster::{Access, Role};

/// Another process may take a port between its choice and the daemon's start.
const MAX_START_ATTEMPTS: u32 = 3;
const START_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A running daemon, which is killed on drop.
#[derive(Debug)]
pub(crate) struct ExtraDaemon {
    name: &'static str,
    dir: PathBuf,
    child: Mutex<Child>,
}

impl ExtraDaemon {
    /// Starts a daemon that was added to the cluster as `name`, and waits until it is active. `config` returns the end
    /// of its configuration file, given its directory.
    pub(crate) fn start(
        client: &Client,
        role: Role,
        name: &'static str,
        config: impl Fn(&Path) -> String,
    ) -> Result<Self, String> {
        let access = &client.context.access;
        // Beside the cluster's own daemons, so that the run saves its log and removes its data.
        let dir = access.client_dir(0).ok_or("the cluster has no SDC")?.with_file_name(name);
        let mut config = config(&dir);
        if access.credentials().is_some() {
            access.run(&format!("cluster certify {role} {name} {name}/tls"))?;
            config = format!("tls_certificates = {:?}\n{config}", dir.join("tls"));
        }
        for _ in 0..MAX_START_ATTEMPTS {
            let child = spawn(access, role, name, &dir, &config).map_err(|error| format!("start {name}: {error}"))?;
            let daemon = Self { name, dir: dir.clone(), child: Mutex::new(child) };
            let started = Instant::now();
            while daemon.check_running().is_ok() && started.elapsed() < START_TIMEOUT {
                if is_active(access, name) {
                    return Ok(daemon);
                }
                thread::sleep(POLL_INTERVAL);
            }
        }
        Err(format!("{name} did not become active; see {}", dir.join("log").display()))
    }

    /// Returns the daemon's working directory.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Sends a signal, unless the daemon has exited.
    pub(crate) fn signal(&self, signal: Signal) {
        let mut child = self.lock();
        if matches!(child.try_wait(), Ok(None)) {
            // A child that has not been reaped still owns its pid, so this cannot fail or hit another process.
            let _ = kill_process(Pid::from_child(&child), signal);
        }
    }

    /// Returns an error if the daemon has exited.
    pub(crate) fn check_running(&self) -> Result<(), String> {
        match self.lock().try_wait() {
            Ok(Some(status)) => Err(format!("{0} exited unexpectedly ({status}); see logs/{0}.log", self.name)),
            Ok(None) | Err(_) => Ok(()),
        }
    }

    /// Kills the daemon and waits until it has exited.
    pub(crate) fn kill(&self) {
        let mut child = self.lock();
        drop(child.kill());
        drop(child.wait());
    }

    fn lock(&self) -> MutexGuard<'_, Child> {
        self.child.lock().expect("no code panics while it holds this lock")
    }
}

impl Drop for ExtraDaemon {
    fn drop(&mut self) {
        self.kill();
    }
}

fn spawn(access: &Access, role: Role, name: &str, dir: &Path, extra_config: &str) -> io::Result<Child> {
    let mdms: Vec<_> = access.mdms().iter().map(|(_, address)| address.to_string()).collect();
    let [control, management, io] = free_addresses(access)?;
    let io_key = if role == Role::Sds { "data" } else { "nbd" };
    let config = format!(
        "name = {name:?}\nmdm = {mdms:?}\ndata_dir = {:?}\ncontrol = \"{control}\"\nmanagement = \"{management}\"\n\
         {io_key} = \"{io}\"\nbusy_poll_us = 0\n{extra_config}",
        dir.join("data")
    );
    fs::create_dir_all(dir)?;
    let file = dir.join("config.toml");
    fs::write(&file, config)?;
    let log = File::options().append(true).create(true).open(dir.join("log"))?;
    let mut command = access.command();
    command.arg(role.to_string()).arg("--config").arg(file).arg("--detach");
    command.current_dir(dir).stdout(log.try_clone()?).stderr(log).spawn()
}

/// Returns three unused addresses of the admin host that the cluster can reach.
fn free_addresses(access: &Access) -> io::Result<[SocketAddr; 3]> {
    let on_admin_host = || {
        access.enter_network()?;
        let any_port = (access.local_address()?, 0);
        let a = TcpListener::bind(any_port)?;
        let b = TcpListener::bind(any_port)?;
        let c = TcpListener::bind(any_port)?;
        Ok([a.local_addr()?, b.local_addr()?, c.local_addr()?])
    };
    thread::scope(|scope| scope.spawn(on_admin_host).join().expect("the closure does not panic"))
}

fn is_active(access: &Access, name: &str) -> bool {
    let rows = access.run("health -o json").ok().and_then(|text| serde_json::from_str(&text).ok());
    let rows: Vec<serde_json::Value> = rows.unwrap_or_default();
    rows.iter().any(|row| row["name"] == name && row["status"] == "ACTIVE")
}
