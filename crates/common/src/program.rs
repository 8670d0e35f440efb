//! A daemon's part in `pflex cluster upgrade`: it reports what is installed in place of its program, and restarts when
//! the leader says so. The leader names no program: a daemon only ever runs the file that it was started from.

use std::{
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    process::Stdio,
    sync::{
        Mutex, OnceLock, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use pflex_proto::pb::{HealthReportReply, InstalledProgram};
use tokio_util::sync::CancellationToken;

/// The time between health reports during an upgrade, each of whose steps waits for one.
const UPGRADE_INTERVAL: Duration = Duration::from_secs(1);
/// Below the time after which a daemon without reports counts as stale.
const VERSION_TIMEOUT: Duration = Duration::from_secs(8);

static PROGRAM: OnceLock<Program> = OnceLock::new();

/// The program of this process.
#[derive(Debug)]
pub struct Program {
    path: PathBuf,
    running: Option<FileId>,
    /// The release of the newest file that has named one.
    examined: Mutex<Option<(FileId, String)>>,
    is_upgrading: AtomicBool,
    restart: CancellationToken,
}

/// Tells a file from its successor at the same path.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct FileId {
    inode: u64,
    modified: (i64, i64),
}

/// Makes this process one that an upgrade may restart. Call it first, because the path is lost once the file is replaced.
pub fn adopt() -> Option<&'static Program> {
    let path = std::env::current_exe().ok()?;
    Some(PROGRAM.get_or_init(|| Program::at(path)))
}

/// Returns the part of a health report; `None` in a process that cannot be restarted, such as a user of the library.
pub async fn report() -> Option<InstalledProgram> {
    Some(PROGRAM.get()?.installed().await)
}

/// Takes the leader's reply to a health report.
pub fn follow(reply: &HealthReportReply) {
    let Some(program) = PROGRAM.get() else { return };
    program.is_upgrading.store(reply.is_upgrading, Ordering::Relaxed);
    if reply.restart && !program.restart.is_cancelled() {
        tracing::info!(program = %program.path.display(), "restarting for the upgrade");
        program.restart.cancel();
    }
}

/// Returns the time until the next health report.
pub fn report_interval(usual: Duration) -> Duration {
    let is_upgrading = PROGRAM.get().is_some_and(|program| program.is_upgrading.load(Ordering::Relaxed));
    if is_upgrading { usual.min(UPGRADE_INTERVAL) } else { usual }
}

/// Returns the signal that this process is to stop, and to run its program again.
pub fn restart_signal() -> CancellationToken {
    PROGRAM.get().map(|program| program.restart.clone()).unwrap_or_default()
}

impl Program {
    fn at(path: PathBuf) -> Self {
        Self {
            running: FileId::of(&path).ok(),
            path,
            examined: Mutex::default(),
            is_upgrading: AtomicBool::default(),
            restart: CancellationToken::new(),
        }
    }

    /// Returns the file that this process was started from.
    pub fn path(&self) -> &Path {
        &self.path
    }

    async fn installed(&self) -> InstalledProgram {
        let file = FileId::of(&self.path);
        if file.as_ref().ok() == self.running.as_ref() && file.is_ok() {
            return InstalledProgram { version: env!("CARGO_PKG_VERSION").to_owned(), ..InstalledProgram::default() };
        }
        let replaced = InstalledProgram { is_replaced: true, ..InstalledProgram::default() };
        // Installing a package runs nothing. The leader asks again for a report that names no release.
        if !self.is_upgrading.load(Ordering::Relaxed) {
            return replaced;
        }
        let release = match file {
            Ok(file) => self.release_of(file).await,
            Err(error) => Err(error.to_string()),
        };
        match release {
            Ok(version) => InstalledProgram { version, ..replaced },
            Err(why) => InstalledProgram { problem: format!("{}: {why}", self.path.display()), ..replaced },
        }
    }

    /// Runs the file, which also shows that it can run on this machine.
    async fn release_of(&self, file: FileId) -> Result<String, String> {
        let known = self.examined.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some((_, release)) = known.filter(|(examined, _)| *examined == file) {
            return Ok(release);
        }
        let mut command = tokio::process::Command::new(&self.path);
        let running = command.arg("--version").stdin(Stdio::null()).kill_on_drop(true).output();
        let output = tokio::time::timeout(VERSION_TIMEOUT, running).await.map_err(|_| "it does not answer")?;
        let output = output.map_err(|error| error.to_string())?;
        let said = String::from_utf8_lossy(&output.stdout);
        let mut words = said.split_whitespace();
        match (output.status.success(), words.next(), words.next()) {
            (true, Some("pflex"), Some(release)) => {
                *self.examined.lock().unwrap_or_else(PoisonError::into_inner) = Some((file, release.to_owned()));
                Ok(release.to_owned())
            }
            _ => Err(format!("`--version` names no release of pflex ({})", output.status)),
        }
    }
}

impl FileId {
    fn of(path: &Path) -> std::io::Result<Self> {
        let metadata = std::fs::metadata(path)?;
        Ok(Self { inode: metadata.ino(), modified: (metadata.mtime(), metadata.mtime_nsec()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A shell writes the file, because a process with threads may still have it open when it is to run.
    fn install(path: &Path, script: &str) {
        let steps = r#"printf '#!/bin/sh\n%s\n' "$1" >"$0.new" && chmod +x "$0.new" && mv "$0.new" "$0""#;
        assert!(std::process::Command::new("sh").args(["-c", steps]).arg(path).arg(script).status().unwrap().success());
    }

    #[tokio::test]
    async fn a_replaced_program_is_run_only_during_an_upgrade_and_must_name_its_release() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pflex");
        install(&path, "exit 1");
        let program = Program::at(path.clone());
        assert!(!program.installed().await.is_replaced);

        install(&path, r#"touch "$0.ran"; echo pflex 9.1.0 abc"#);
        assert_eq!(program.installed().await, InstalledProgram { is_replaced: true, ..Default::default() });
        assert!(!dir.path().join("pflex.ran").exists());
        program.is_upgrading.store(true, Ordering::Relaxed);
        assert_eq!(program.installed().await.version, "9.1.0");

        for broken in ["echo pflex 9.1.0; exit 127", "echo other 1.0"] {
            install(&path, broken);
            assert!(program.installed().await.problem.contains("names no release"), "{broken}");
        }
        std::fs::remove_file(&path).unwrap();
        assert!(program.installed().await.problem.contains("No such file"));
    }
}
