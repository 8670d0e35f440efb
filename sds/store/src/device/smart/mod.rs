//! Asks a disk about its health, with `smartctl --json`.
//!
//! That needs `CAP_SYS_RAWIO` or `CAP_SYS_ADMIN`, which the packaged server must not have. There a timer runs it as
//! root and saves the output in [`SAVED_DIR`], where the server looks first.

mod verdict;

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use tokio::{
    io::AsyncReadExt as _,
    process::{Child, Command},
};

pub use self::verdict::Verdict;
use super::physical_disk::PhysicalDisk;

/// The directory of `pflex-smart.service`.
pub const SAVED_DIR: &str = "/run/pflex-smart";
/// Time between two runs for one disk. Some disks pause their IO while they answer.
pub const INTERVAL: Duration = Duration::from_secs(30 * 60);
/// A saved output is ignored once its timer has missed two runs.
const MAX_SAVED_AGE: Duration = Duration::from_secs(3 * INTERVAL.as_secs());
const TIMEOUT: Duration = Duration::from_secs(30);
/// The longest outputs, of ATA disks with a full error log, have about 30 KiB.
const MAX_OUTPUT_BYTES: u64 = 1 << 20;

/// Runs smartctl for one disk, never twice at a time: a process that waits for a hung disk cannot be killed.
#[derive(Debug)]
pub struct Smartctl {
    program: PathBuf,
    timeout: Duration,
    unfinished: Option<Child>,
}

impl Default for Smartctl {
    fn default() -> Self {
        Self { program: "smartctl".into(), timeout: TIMEOUT, unfinished: None }
    }
}

impl Smartctl {
    /// Returns the output, whatever the exit status: that is a mask of the problems found.
    ///
    /// # Errors
    /// With the reason why there is no output.
    pub async fn run(&mut self, disk: &PhysicalDisk) -> Result<Vec<u8>, String> {
        let too_slow = || "smartctl does not finish".to_owned();
        if self.unfinished.as_mut().is_some_and(|child| matches!(child.try_wait(), Ok(None))) {
            return Err(too_slow());
        }
        let failed = |error: io::Error| match error.kind() {
            io::ErrorKind::NotFound => "smartctl is not installed".to_owned(),
            _ => format!("cannot run smartctl: {error}"),
        };
        let mut command = Command::new(&self.program);
        command.args(["--json", "--health", "--attributes", "--log=error"]).arg(disk.node());
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true);
        let child = self.unfinished.insert(command.spawn().map_err(failed)?);
        let mut pipe = child.stdout.take().expect("it is piped").take(MAX_OUTPUT_BYTES);
        let mut output = Vec::new();
        let reading = async {
            pipe.read_to_end(&mut output).await?;
            drop(pipe);
            child.wait().await
        };
        match tokio::time::timeout(self.timeout, reading).await {
            Ok(finished) => finished.map(|_| output).map_err(failed),
            Err(_elapsed) => {
                drop(child.start_kill());
                Err(too_slow())
            }
        }
    }
}

/// Returns where a disk's output is saved. The name has the serial number, because the next disk may get its node.
pub fn saved_path(dir: &Path, disk: &PhysicalDisk) -> PathBuf {
    let serial: String = disk.serial.chars().filter(char::is_ascii_alphanumeric).take(64).collect();
    dir.join(format!("{}-{serial}.json", disk.name))
}

/// Returns the verdict of a recently saved output.
pub fn read_saved(dir: &Path, disk: &PhysicalDisk) -> Option<Verdict> {
    let path = saved_path(dir, disk);
    // A time in the future, after the clock was set back, counts by its distance too.
    let age = fs::metadata(&path).ok()?.modified().ok()?.elapsed().unwrap_or_else(|ahead| ahead.duration());
    (age < MAX_SAVED_AGE).then(|| fs::read(&path).ok())?.map(|output| Verdict::parse(&output))
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use pflex_proto::pb::DiskHealth;

    use super::*;

    fn disk(serial: &str) -> PhysicalDisk {
        PhysicalDisk { name: "none".to_owned(), model: String::new(), serial: serial.to_owned() }
    }

    #[tokio::test]
    async fn a_missing_or_hanging_program_gives_a_reason() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("smartctl");
        let mut smartctl = Smartctl { program: program.clone(), timeout: Duration::from_millis(50), unfinished: None };
        assert_eq!(smartctl.run(&disk("")).await.unwrap_err(), "smartctl is not installed");
        // Another process writes the script: a file that a forked test still has open cannot be run.
        let write = r#"printf '#!/bin/sh\nexec sleep 600\n' >"$0"; chmod +x "$0""#;
        assert!(Command::new("sh").args(["-c", write]).arg(&program).status().await.unwrap().success());
        assert_eq!(smartctl.run(&disk("")).await.unwrap_err(), "smartctl does not finish");
        assert!(!smartctl.unfinished.unwrap().wait().await.unwrap().success(), "it was killed");
    }

    #[test]
    fn a_saved_output_counts_only_while_it_is_recent_and_for_its_own_disk() {
        let dir = tempfile::tempdir().unwrap();
        let path = saved_path(dir.path(), &disk("S/1"));
        fs::write(&path, r#"{"smart_status": {"passed": true}}"#).unwrap();
        assert_eq!(read_saved(dir.path(), &disk("S/1")).unwrap().health, DiskHealth::Ok);
        assert_eq!(read_saved(dir.path(), &disk("S/2")), None);
        fs::File::open(&path).unwrap().set_modified(SystemTime::now() - MAX_SAVED_AGE).unwrap();
        assert_eq!(read_saved(dir.path(), &disk("S/1")), None);
    }
}
