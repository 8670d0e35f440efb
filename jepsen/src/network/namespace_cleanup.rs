//! Removes a run's network namespaces however the run ends. A guard process waits for EOF on a pipe from the run, which
//! the kernel closes even if the run is killed, so all exits share one cleanup path. If the guard is killed too, the
//! next run finds the leftover namespaces by name.

use std::{
    fs, io,
    os::unix::process::CommandExt as _,
    process::{Child, Command, Stdio},
    sync::atomic::{AtomicU32, Ordering},
};

use super::{NAMESPACES, NetworkError, tool};

/// The name prefix that identifies this harness's network namespaces.
const PREFIX: &str = "pflex-jepsen";
/// The guard's script: waits for EOF on stdin, kills all processes in the given namespaces, and deletes the namespaces.
const REMOVE: &str = r#"trap '' HUP INT TERM
read -r _
for name; do ip netns pids "$name" | xargs -r kill -KILL; done
for name; do ip netns delete "$name"; done"#;

/// Identifies the test run that created a network namespace; encoded in the namespace's name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Run {
    pid: u32,
    /// The process's start time in kernel ticks. A pid can be reused, but not together with this.
    since: u64,
    /// Distinguishes the namespace names of several test networks that one process creates.
    count: u32,
}

impl Run {
    /// Returns a new, unique id for a test run, used in the names of its network namespaces.
    pub(super) fn new() -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let pid = std::process::id();
        Self { pid, since: start_time(pid).unwrap_or(0), count: COUNT.fetch_add(1, Ordering::Relaxed) }
    }

    pub(super) fn namespace(self, host: &str) -> String {
        format!("{PREFIX}-{}-{}-{}-{host}", self.pid, self.since, self.count)
    }

    /// Parses the run from a namespace's name. Returns `None` if the namespace is not from this harness.
    fn from_namespace(namespace: &str) -> Option<Self> {
        let mut parts = namespace.strip_prefix(PREFIX)?.strip_prefix('-')?.splitn(4, '-');
        let pid = parts.next()?;
        let since = parts.next()?;
        let count = parts.next()?;
        parts.next()?;
        Some(Self { pid: pid.parse().ok()?, since: since.parse().ok()?, count: count.parse().ok()? })
    }

    fn is_alive(self) -> bool {
        start_time(self.pid) == Some(self.since)
    }

    /// Returns the id of a test run by an earlier, dead process that had the same pid.
    #[cfg(test)]
    pub(super) const fn of_a_dead_process(self) -> Self {
        Self { since: self.since - 1, ..self }
    }
}

/// Returns a process's start time (`proc(5)`, field 22 of `stat`). Field 2 may contain anything, so skip to the last
/// `)`.
fn start_time(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(')')?.1.split_whitespace().nth(19)?.parse().ok()
}

/// The child process that removes a run's network namespaces. Dropping this closes its pipe and waits for the cleanup.
#[derive(Debug)]
pub(super) struct Guard(Child);

impl Guard {
    pub(super) fn start(namespaces: impl Iterator<Item = String>) -> Result<Self, NetworkError> {
        spawn(remover(namespaces).stdin(Stdio::piped())).map(Self)
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        drop(self.0.wait());
    }
}

/// Removes the network namespaces of dead test runs whose cleanup process did not.
pub(super) fn remove_leftovers() -> Result<(), NetworkError> {
    let names = match fs::read_dir(NAMESPACES) {
        Ok(entries) => entries.flatten().filter_map(|entry| entry.file_name().into_string().ok()),
        // No network namespace was ever made on this machine.
        Err(_) => return Ok(()),
    };
    let left: Vec<_> = names.filter(|name| Run::from_namespace(name).is_some_and(|run| !run.is_alive())).collect();
    if !left.is_empty() {
        spawn(remover(left.into_iter()).stdin(Stdio::null())).map(Guard)?;
    }
    Ok(())
}

fn remover(namespaces: impl Iterator<Item = String>) -> Command {
    let mut command = tool("sh");
    // Use a separate process group, so that the guard survives signals to the run's group, such as Ctrl-C.
    command.args(["-c", REMOVE, "guard"]).args(namespaces).process_group(0);
    command.stdout(Stdio::null()).stderr(Stdio::null());
    command
}

fn spawn(command: &mut Command) -> Result<Child, NetworkError> {
    command.spawn().map_err(|source: io::Error| NetworkError::Program { program: "sh".to_owned(), source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_name_identifies_its_run() {
        let run = Run::new();
        assert_eq!(Run::from_namespace(&run.namespace("mdm-0")), Some(run));
        assert!(run.is_alive());
        assert!(!run.of_a_dead_process().is_alive());
        assert_ne!(Run::new(), run);
    }

    #[test]
    fn foreign_namespaces_belong_to_no_run() {
        for name in ["pflex", "pflex-jepsen", "pflex-jepsen-1-2-x", "pflex-jepsen-1-2-3", "my-pflex-jepsen-1-2-3-a"] {
            assert_eq!(Run::from_namespace(name), None, "{name}");
        }
    }
}
