//! A run from the command line: its messages, its report and its exit status.

use std::{
    env,
    fmt::Display,
    io,
    path::Path,
    process::{Command, ExitCode},
};

use super::{Options, Verdict, report, run};
use crate::{
    cluster::probe_otlp_endpoint,
    command_line::{is_interrupted, print_note, print_result},
};

/// Executes a run and prints its report. `command` repeats the run, and `skipped` is what it leaves out, and why.
pub fn execute(options: &Options, command: String, skipped: Vec<(String, String)>) -> ExitCode {
    print_note(&command);
    for (name, why) in &skipped {
        print_note(format!("skipping {name}: {why}"));
    }
    if let Some(Err(why)) = options.otlp.as_deref().map(probe_otlp_endpoint) {
        print_note(format!("warning: cannot connect to the OTLP endpoint ({why}); telemetry is lost until it is up"));
    }
    let reported = run(options, &is_interrupted).and_then(|mut verdict| {
        verdict.command = command;
        verdict.skipped = skipped;
        if is_interrupted() {
            verdict.failures.push("the run was interrupted, so its final checks are incomplete".to_owned());
        }
        Ok(print_report(&options.dir, &verdict)?)
    });
    if let Some(owner) = sudo_caller() {
        change_owner(&options.dir, &owner);
    }
    let context = if is_interrupted() { "the run was interrupted: " } else { "" };
    exit_status(reported.map_err(|error| format!("{context}{error}")))
}

/// Returns `UID:GID` of the user who started this process as root with `sudo`.
pub fn sudo_caller() -> Option<String> {
    let id = |name| env::var(name).ok()?.parse::<u32>().ok();
    rustix::process::geteuid().is_root().then_some(format!("{}:{}", id("SUDO_UID")?, id("SUDO_GID")?))
}

/// Gives a run's files to `owner`, who could otherwise not delete them, not even with `make clean`.
fn change_owner(dir: &Path, owner: &str) {
    let status = Command::new("chown").args(["-R", "-h", owner, "--"]).arg(dir).status();
    if !status.is_ok_and(|status| status.success()) {
        print_note(format!("warning: some files in {} still belong to root", dir.display()));
    }
}

/// Writes and prints the report, and returns whether the run passed.
pub fn print_report(dir: &Path, verdict: &Verdict) -> io::Result<bool> {
    print_result(report::write(dir, verdict)?);
    Ok(verdict.problems().is_empty())
}

/// Returns 0 if the run passed, and otherwise 1.
pub fn exit_status(passed: Result<bool, impl Display>) -> ExitCode {
    match passed {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            print_note(format!("error: {error}"));
            ExitCode::FAILURE
        }
    }
}
