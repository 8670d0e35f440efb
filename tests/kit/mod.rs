//! A test cluster of real processes on this host, driven through the command line.

#![allow(dead_code, reason = "each test file uses only part of the harness")]

mod accessibility;
pub(crate) mod browser;
pub(crate) mod byte_search;
pub(crate) mod container_engine;
pub(crate) mod forger;
pub(crate) mod io;
pub(crate) mod mdm_restore;
pub(crate) mod relay;
pub(crate) mod s3;
pub(crate) mod second_pool;
pub(crate) mod secrets;
pub(crate) mod sites;
pub(crate) mod volume_model;

use std::{
    collections::BTreeMap,
    io::Write as _,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    sync::Mutex,
};

use pflex_admin::{Admin, pb::EntityKind};
use pflex_common::{mdm::MdmClient, net::TlsContext};
use pflex_testing::Ports;

/// The flags of [`Cluster::start`], with devices that keep their metadata in their servers' data directories.
pub(crate) const OLD_LAYOUT: &str = "--mdm 1 --sds 2 --sdc 1 --old-layout";

pub(crate) struct Cluster {
    home: tempfile::TempDir,
    ports: Ports,
    /// The pids that got SIGKILL, and may still hold their ports and locks.
    killed: Mutex<Vec<i32>>,
    /// The variables that every command and daemon gets from now on.
    pub(crate) environment: BTreeMap<&'static str, String>,
}

/// A daemon that a test started directly instead of through `pflex up`; killed on drop.
pub(crate) struct Daemon(Child);

impl Drop for Daemon {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

impl Daemon {
    pub(crate) fn start(mut command: Command) -> Self {
        Self(command.spawn().expect("the binary runs"))
    }

    pub(crate) fn pid(&self) -> u32 {
        self.0.id()
    }
}

/// Ensures that no daemon of the test cluster outlives the test. The data is deleted, so `down` kills the daemons
/// instead of waiting for their flushes and checkpoints.
impl Drop for Cluster {
    fn drop(&mut self) {
        self.run("down --wipe --yes --timeout 1ms --dir", &[&self.dir().display().to_string()]);
    }
}

impl Cluster {
    /// Starts a test cluster of one MDM, two servers and one client, without a web console.
    pub(crate) fn start() -> Self {
        Self::start_with("--mdm 1 --sds 2 --sdc 1")
    }

    /// Starts a test cluster with these flags of `pflex up`.
    pub(crate) fn start_with(counts: &str) -> Self {
        Self::start_prepared(counts, |_, _| {})
    }

    /// Like `start_with`, but first calls `prepare` with the cluster's directory and port offset.
    pub(crate) fn start_prepared(counts: &str, prepare: impl Fn(&Path, u16)) -> Self {
        Self::start_in(BTreeMap::new(), counts, prepare)
    }

    /// Like `start_prepared`, with variables for every command and daemon.
    pub(crate) fn start_in(
        environment: BTreeMap<&'static str, String>,
        counts: &str,
        prepare: impl Fn(&Path, u16),
    ) -> Self {
        let home = tempfile::tempdir().expect("a temporary directory");
        let cluster = Self { home, ports: Ports::for_cluster(), killed: Mutex::default(), environment };
        let dir = cluster.dir();
        let offset = cluster.ports.base();
        prepare(&dir, offset);
        let size = if counts.contains("--device-size") { "" } else { "--device-size 1GiB" };
        let up = format!("up --no-mgmt {counts} {size} --port-offset {offset} --dir");
        let output = cluster.run(&up, &[&dir.display().to_string()]);
        assert_eq!(output.status.code(), Some(0), "up: {}", stderr(&output));
        cluster
    }

    pub(crate) fn dir(&self) -> PathBuf {
        self.home.path().join("cluster")
    }

    /// The directory of the cluster's own attach service, so that no test touches the host's.
    pub(crate) fn attach_root(&self) -> PathBuf {
        self.home.path().join("attach")
    }

    pub(crate) fn home(&self) -> &Path {
        self.home.path()
    }

    pub(crate) fn run(&self, words: &str, more: &[&str]) -> Output {
        self.run_with(words, more, &[])
    }

    pub(crate) fn run_with(&self, words: &str, more: &[&str], environment: &[(&str, &str)]) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_pflex"));
        command.args(words.split_whitespace()).args(more).env_clear().env("HOME", self.home.path());
        // A test with a stand-in for a container engine must never find the host's.
        let stand_ins = Some(self.home().join("bin")).filter(|bin| bin.join("containers").exists());
        command.envs(stand_ins.map(|bin| ("PATH", bin))).envs(&self.environment).envs(environment.iter().copied());
        command.env("PFLEX_ATTACH_ROOT", self.attach_root()).stdin(Stdio::null()).output().expect("the binary runs")
    }

    pub(crate) fn with_stdin(&self, words: &str, stdin: &str) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_pflex"));
        command.args(words.split_whitespace()).env_clear().env("HOME", self.dir().parent().unwrap());
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(stdin.as_bytes()).unwrap();
        child.wait_with_output().unwrap()
    }

    /// Runs a `pflex` command on the test cluster, asserts that it exits with `status`, and returns its stdout.
    pub(crate) fn expect(&self, status: i32, words: &str) -> String {
        let output = self.run(words, &[]);
        let printed = String::from_utf8_lossy(&output.stdout);
        assert_eq!(output.status.code(), Some(status), "pflex {words}: {}{printed}", stderr(&output));
        String::from_utf8(output.stdout).expect("data is UTF-8")
    }

    /// Returns the shell completions for the last of these words, without flags.
    pub(crate) fn complete(&self, words: &[&str]) -> Vec<String> {
        let mut command = Command::new(env!("CARGO_BIN_EXE_pflex"));
        command.args(["--", "pflex"]).args(words).env_clear().env("HOME", self.home.path());
        command.env("COMPLETE", "bash").env("_CLAP_COMPLETE_INDEX", words.len().to_string());
        let output = command.env("_CLAP_IFS", "\n").env("_CLAP_COMPLETE_COMP_TYPE", "9").output();
        let output = output.expect("the binary runs");
        assert_eq!(stderr(&output), "", "completion writes nothing to stderr");
        let lines = String::from_utf8(output.stdout).expect("names are UTF-8");
        lines.lines().filter(|line| !line.starts_with('-')).map(ToOwned::to_owned).collect()
    }

    pub(crate) fn up(&self, status: i32) -> Output {
        self.wait_for_killed();
        let output = self.run("up --no-mgmt --dir", &[&self.dir().display().to_string()]);
        assert_eq!(output.status.code(), Some(status), "up: {}", stderr(&output));
        output
    }

    pub(crate) fn pid(&self, process: &str) -> Option<i32> {
        std::fs::read_to_string(self.dir().join(process).join("pid")).ok()?.trim().parse().ok()
    }

    /// Returns the address of a default port, shifted by this test cluster's port offset.
    pub(crate) fn at(&self, port: u16) -> std::net::SocketAddr {
        ([127, 0, 0, 1], port + self.ports.base()).into()
    }

    pub(crate) fn admin(&self) -> Admin {
        Admin::new(MdmClient::new("test", vec![self.at(8001).to_string().parse().unwrap()], &TlsContext::plaintext()))
    }

    /// Whether an unfinished import has marked its volume.
    #[tokio::main(flavor = "current_thread")]
    pub(crate) async fn is_importing(&self) -> bool {
        let rows = self.admin().properties(EntityKind::Volume, "").await.unwrap().rows;
        rows.iter().flat_map(|row| &row.attributes).any(|it| it.import_target.is_some())
    }

    /// Runs a `pflex` command that must succeed on the test cluster, and parses its output as JSON.
    pub(crate) fn json(&self, words: &str) -> serde_json::Value {
        serde_json::from_str(&self.expect(0, words)).expect("JSON")
    }

    /// Returns the incarnation of the first device of `sds`, according to the MDM; it grows each time it is opened.
    pub(crate) fn incarnation(&self, sds: &str) -> u64 {
        let devices: serde_json::Value =
            serde_json::from_str(&self.expect(0, &format!("device list --sds {sds} -o json"))).expect("JSON");
        devices[0]["incarnation"].as_u64().expect("the server has a device")
    }

    /// Returns how many times a daemon has registered with the MDM, which it does at each start.
    pub(crate) fn registrations(&self, name: &str) -> u64 {
        let rows: serde_json::Value = serde_json::from_str(&self.expect(0, "health -o json")).expect("JSON");
        let row = rows
            .as_array()
            .expect("a list")
            .iter()
            .find(|row| row["name"] == name)
            .expect("the component has registered");
        row["registrations"].as_u64().expect("a number")
    }

    /// Starts one daemon of the test cluster directly, as an operator would, instead of through `pflex up`.
    pub(crate) fn start_daemon(&self, process: &str) -> Daemon {
        self.start_daemon_with(process, &[])
    }

    pub(crate) fn start_daemon_with(&self, process: &str, environment: &[(&str, &str)]) -> Daemon {
        self.start_daemon_of(env!("CARGO_BIN_EXE_pflex"), process, environment)
    }

    /// Starts a daemon from another binary, such as that of an earlier release.
    pub(crate) fn start_daemon_of(&self, binary: &str, process: &str, environment: &[(&str, &str)]) -> Daemon {
        Daemon(self.daemon_command(binary, process).envs(environment.iter().copied()).spawn().expect("the binary runs"))
    }

    /// Like `start_daemon`, and also returns the file that gets the daemon's log.
    pub(crate) fn start_daemon_with_log(&self, process: &str) -> (Daemon, PathBuf) {
        let path = self.home().join(format!("{process}.log"));
        let log = std::fs::File::create(&path).expect("the home directory is writable");
        let mut command = self.daemon_command(env!("CARGO_BIN_EXE_pflex"), process);
        (Daemon(command.stderr(log).spawn().expect("the binary runs")), path)
    }

    pub(crate) fn daemon_command(&self, binary: &str, process: &str) -> Command {
        self.wait_for_killed();
        let config = self.dir().join(process).join("config.toml");
        let kind = process.trim_end_matches(|c: char| c.is_ascii_digit());
        let mut command = Command::new(binary);
        command.arg(kind).arg("--config").arg(config).env_clear().envs(&self.environment);
        command.stdin(Stdio::null()).stderr(Stdio::null());
        command
    }

    /// Does not wait for the exit, so that several processes can be killed at once.
    pub(crate) fn kill(&self, process: &str) {
        self.killed.lock().expect("no test has panicked").extend(self.pid(process));
        self.signal(process, rustix::process::Signal::KILL);
    }

    /// Returns when a killed process has released its ports and files.
    pub(crate) fn wait_until_dead(&self, process: &str) {
        self.pid(process).into_iter().for_each(wait_for_exit);
    }

    /// A daemon cannot start while its killed predecessor is still exiting, which takes long on a busy disk.
    fn wait_for_killed(&self) {
        self.killed.lock().expect("no test has panicked").drain(..).for_each(wait_for_exit);
    }

    pub(crate) fn signal(&self, process: &str, signal: rustix::process::Signal) {
        send_signal(self.pid(process).expect("the process has a pid"), signal);
    }
}

/// Also waits until SIGSTOP has taken effect: threads keep running for a moment, long enough to execute a write.
pub(crate) fn send_signal(pid: i32, signal: rustix::process::Signal) {
    let process = rustix::process::Pid::from_raw(pid).expect("a pid is positive");
    rustix::process::kill_process(process, signal).expect("the signal is sent");
    if signal == rustix::process::Signal::STOP {
        // The main thread of a process that has exited is a zombie, and other threads vanish.
        let runs = |task: std::fs::DirEntry| {
            let status = std::fs::read_to_string(task.path().join("status"));
            status.is_ok_and(|status| !status.contains("State:\tT") && !status.contains("State:\tZ"))
        };
        let tasks = || std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
        io::eventually(&format!("all threads of process {pid} stop"), || (!tasks().any(runs)).then_some(()));
    }
}

/// Waits until a process is gone, or is a zombie whose other threads have exited too.
fn wait_for_exit(pid: i32) {
    io::eventually(&format!("process {pid} exits"), || match std::fs::read_to_string(format!("/proc/{pid}/status")) {
        Ok(status) => (status.contains("State:\tZ") && status.contains("Threads:\t1\n")).then_some(()),
        Err(_) => Some(()),
    });
}

pub(crate) fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}
