//! Runs `pflex` commands from another thread while the fault injector (nemesis) has exclusive use of the cluster.

use std::process::{Command, Stdio};

/// A template for running `pflex` admin commands against the test cluster, with their host and environment.
#[derive(Debug)]
pub struct Admin(pub(super) Command);

impl Admin {
    /// Returns a `pflex` command without arguments.
    pub fn command(&self) -> Command {
        let mut command = Command::new(self.0.get_program());
        command.args(self.0.get_args()).stdin(Stdio::null());
        command.env_clear().envs(self.0.get_envs().filter_map(|(name, value)| Some((name, value?))));
        if let Some(dir) = self.0.get_current_dir() {
            command.current_dir(dir);
        }
        command
    }

    /// Runs a command and returns its stdout.
    ///
    /// # Errors
    /// The command's stderr, if it fails.
    pub fn run(&self, subcommand: &str) -> Result<String, String> {
        let output = self
            .command()
            .args(subcommand.split_whitespace())
            .output()
            .map_err(|error| format!("run pflex {subcommand}: {error}"))?;
        if !output.status.success() {
            return Err(format!("pflex {subcommand}: {}", String::from_utf8_lossy(&output.stderr).trim()));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}
