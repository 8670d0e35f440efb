//! Volumes, and the programs that load them in the background.

use std::{
    fs::{self, File},
    net::SocketAddr,
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::Duration,
};

use serde_json::Value;

use super::require;
use crate::{
    chaos::nemeses::{Round, TICK},
    cluster::{ClusterError, failed},
    nbd::{Address, NbdClient},
};

/// A volume of the first SDC.
pub(super) struct Volume {
    pub(super) name: &'static str,
    pub(super) server: SocketAddr,
}

/// A running program, which is killed on drop.
pub(super) struct Job {
    child: Child,
    output: PathBuf,
}

impl Volume {
    pub(super) fn create(round: &Round<'_>, name: &'static str, mib: u64) -> Result<Self, ClusterError> {
        let Some(&Address::Tcp(server)) = round.cluster.create_volume(name, mib << 20)?.first() else {
            return Err(ClusterError::Unexpected("the client has no NBD port on this host".to_owned()));
        };
        let volume = Self { name, server };
        volume.open(round, 20).map(|_| volume)
    }

    /// Waits until the SDC exports the volume.
    pub(super) fn open(&self, round: &Round<'_>, limit_s: u64) -> Result<NbdClient, ClusterError> {
        let limit = Duration::from_secs(limit_s);
        let failed = |error| ClusterError::Unexpected(format!("open {}: {error}", self.uri()));
        round.cluster.wait_while_running(limit, || NbdClient::open(self.server, self.name, limit).map_err(failed))
    }

    pub(super) fn uri(&self) -> String {
        format!("nbd://{}/{}", self.server, self.name)
    }

    pub(super) fn fill(self, round: &Round<'_>, mib: u64) -> Result<Self, ClusterError> {
        self.fio(round, &format!("--rw=write --bs=1m --iodepth=4 --size={mib}m"))?.wait(round).map(|_| self)
    }

    /// Starts random 4 KiB writes with these further flags of fio.
    pub(super) fn write(&self, round: &Round<'_>, flags: &str, seconds: u64) -> Result<Job, ClusterError> {
        self.fio(round, &format!("--rw=randwrite --bs=4k --size=512m --time_based --runtime={seconds} {flags}"))
    }

    fn fio(&self, round: &Round<'_>, flags: &str) -> Result<Job, ClusterError> {
        // Without `--thread`, the job would outlive a killed fio.
        let words = format!("--output-format=json --name=load --thread --ioengine=nbd --uri={} {flags}", self.uri());
        Job::start(round, Command::new("fio").args(words.split_whitespace()))
    }
}

impl Job {
    pub(super) fn start(round: &Round<'_>, command: &mut Command) -> Result<Self, ClusterError> {
        let output = round.context.dir.join("load.log");
        command.current_dir(round.cluster.dir()).stdin(Stdio::null());
        let child = File::create(&output).and_then(|file| command.stdout(file.try_clone()?).stderr(file).spawn());
        Ok(Self { child: child.map_err(failed(format!("run {}", command.get_program().display())))?, output })
    }

    /// Waits for the program to succeed, and returns its output.
    pub(super) fn wait(mut self, round: &Round<'_>) -> Result<String, ClusterError> {
        loop {
            require(!(round.stop)(), "interrupted")?;
            if let Some(status) = self.child.try_wait().map_err(failed("wait for the load"))? {
                let output = fs::read(&self.output).map_err(failed("read the load's output"))?;
                let output = String::from_utf8_lossy(&output).trim().to_owned();
                let head = output.lines().take(5).collect::<Vec<_>>().join("\n");
                return require(status.success(), &format!("the load failed ({status}): {head}")).map(|()| output);
            }
            round.hold(TICK);
        }
    }

    /// Waits for fio, and returns the numbers at these JSON pointers of its job.
    pub(super) fn figures<const N: usize>(self, round: &Round<'_>, paths: [&str; N]) -> Result<[u64; N], ClusterError> {
        let output = self.wait(round)?;
        // fio prints messages around its JSON.
        let json = serde_json::Deserializer::from_str(&output[output.find("{\n").unwrap_or(0)..]).into_iter().next();
        let json: Value = json.and_then(Result::ok).unwrap_or_default();
        let figures: Vec<_> = paths.iter().filter_map(|path| json["jobs"][0].pointer(path)?.as_u64()).collect();
        figures.try_into().map_err(|_| ClusterError::Unexpected(format!("fio did not report all of {paths:?}")))
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}
