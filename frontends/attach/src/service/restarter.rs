//! Restarts a killed service that has no supervisor, because only a running service enforces IO deadlines.
//!
//! The restarter is a shell that waits for the end of a pipe, so that killing every pflex process does not hit it.

use std::io;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;

use tracing::warn;

use crate::lock;

const SCRIPT: &str = r#"read -r _; sleep 0.1; exec "$0" attachd --exit-when-idle --detach </dev/null"#;

/// Must be disarmed before an orderly exit.
pub(super) struct Restarter {
    /// The binary as it was named at the start, which an upgrade may replace. `None`: the service has a supervisor.
    program: Option<PathBuf>,
    shell: Mutex<Option<Child>>,
}

impl Restarter {
    pub(super) fn new(is_on_demand: bool) -> Self {
        Self { program: std::env::current_exe().ok().filter(|_| is_on_demand), shell: Mutex::new(None) }
    }

    pub(super) fn arm_if(&self, is_needed: impl FnOnce() -> bool) {
        let (Some(program), mut shell) = (&self.program, lock(&self.shell)) else { return };
        shell.take_if(|shell| matches!(shell.try_wait(), Ok(Some(_))));
        let changed: io::Result<()> = match (is_needed(), shell.as_mut()) {
            (true, None) => {
                let mut command = Command::new("sh");
                command.args(["-c", SCRIPT]).arg(program).stdin(Stdio::piped()).process_group(0);
                command.spawn().map(|child| *shell = Some(child))
            }
            (false, Some(child)) => child.kill().and_then(|()| child.wait()).map(|_| *shell = None),
            (true, Some(_)) | (false, None) => Ok(()),
        };
        if let Err(error) = changed {
            warn!(%error, "cannot update the process that restarts a killed attach service");
        }
    }
}
