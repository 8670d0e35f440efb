//! Docker or Podman, driven through the part of the command line that they share.

use std::{
    io,
    process::{Command, Stdio},
};

use serde::{Deserialize, Serialize};

use crate::base::error::{Exit, Failure, one_line};

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "lowercase")]
pub(super) enum Engine {
    Docker,
    Podman,
}

impl Engine {
    /// Returns the first engine that works. Docker's client is often installed without a daemon that the user may use.
    pub(super) fn find() -> Result<Self, Failure> {
        let mut causes = Vec::new();
        for engine in [Self::Docker, Self::Podman] {
            match engine.run(&["ps"]) {
                Ok(_) => return Ok(engine),
                Err(failure) => causes.push(failure.without_remedy()),
            }
        }
        Err(Failure::new(Exit::Conflict, format!("--grafana needs Docker or Podman: {}", causes.join("; ")))
            .remedy("install or start one, or use an existing Grafana with `pflex dashboards` and --otlp"))
    }

    pub(super) const fn program(self) -> &'static str {
        match self {
            Self::Docker => "docker",
            Self::Podman => "podman",
        }
    }

    /// Runs a command of the engine, and returns its output.
    pub(super) fn run(self, arguments: &[&str]) -> Result<String, Failure> {
        self.run_with(arguments, Stdio::piped())
    }

    /// Downloads an image unless it is there. The progress goes to stderr, because this can take minutes.
    pub(super) fn pull(self, image: &str) -> Result<(), Failure> {
        if self.run(&["image", "inspect", image]).is_err() {
            eprintln!("downloading {image}");
            self.run_with(&["pull", image], io::stderr().into())?;
        }
        Ok(())
    }

    /// Copies the end of a container's log to stderr.
    pub(super) fn print_log(self, name: &str) {
        drop(Command::new(self.program()).args(["logs", "--tail=20", name]).stdout(io::stderr()).status());
    }

    fn run_with(self, arguments: &[&str], stdout: Stdio) -> Result<String, Failure> {
        let program = self.program();
        let output = Command::new(program).args(arguments).stdin(Stdio::null()).stdout(stdout).output();
        let output = output.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => Failure::new(Exit::Conflict, format!("{program} is not installed")),
            _ => Failure::io(format!("run {program}"), error),
        })?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let verb = arguments.first().unwrap_or(&"");
        let why = one_line(&String::from_utf8_lossy(&output.stderr));
        Err(Failure::new(Exit::Failed, format!("`{program} {verb}` failed ({})", why.trim())))
    }
}
