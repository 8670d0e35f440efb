//! Reports tests that this machine or user cannot run. Rust's test harness would count them as passed.
//!
//! The functions take the condition too, so that a run as root learns which tests can skip. `make test-unprivileged`
//! repeats those tests as an ordinary user.

use std::{env, fmt::Display, fs::File, io::Write as _, thread};

/// Returns whether the calling test, or a part of it, must be skipped: whether there is a reason.
///
/// Adds the test to the file that `PFLEX_SKIPPABLE` names, and a skipped test also to `PFLEX_SKIPPED`.
///
/// # Panics
/// If there is a reason and `CI` is set: there every test must run.
#[must_use]
#[track_caller]
pub fn skip_for(reason: Option<impl Display>) -> bool {
    let test = match (env::var("NEXTEST_BINARY_ID"), env::var("NEXTEST_TEST_NAME")) {
        (Ok(binary), Ok(name)) => format!("{binary} {name}"),
        _ => thread::current().name().unwrap_or("unnamed").to_owned(),
    };
    append("PFLEX_SKIPPABLE", &test);
    let Some(reason) = reason else { return false };
    assert!(env::var_os("CI").is_none_or(|ci| ci.is_empty()), "no test may be skipped under CI: {reason}");
    eprintln!("SKIPPED {test}: {reason}");
    append("PFLEX_SKIPPED", &format!("{test}\t{}", reason.to_string().replace(['\n', '\t'], " ")));
    true
}

/// Like [`skip_for`], with a reason that applies if `is_missing`.
#[must_use]
#[track_caller]
pub fn skip_if(is_missing: bool, reason: impl Display) -> bool {
    skip_for(is_missing.then_some(reason))
}

/// Returns `found`, and reports a skip if it is `None`.
#[track_caller]
pub fn found_or_skip<T>(found: Option<T>, reason: impl Display) -> Option<T> {
    if skip_if(found.is_none(), reason) { None } else { found }
}

fn append(variable: &str, line: &str) {
    let Some(path) = env::var_os(variable) else { return };
    let file = File::options().append(true).create(true).open(path);
    // One write, so that the lines of parallel tests do not mix.
    let written = file.and_then(|mut file| file.write_all(format!("{line}\n").as_bytes()));
    written.unwrap_or_else(|error| panic!("{variable} must name a writable file: {error}"));
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_skip_is_recorded_and_fails_under_ci() {
        const NAME: &str = "skip::tests::a_skip_is_recorded_and_fails_under_ci";
        if let Ok(is_missing) = env::var("IS_MISSING").map(|it| it == "true") {
            return assert_eq!(skip_if(is_missing, "needs\nroot"), is_missing);
        }
        // Returns whether the test passed, was listed as skippable, and was listed as skipped.
        let run = |is_missing, ci| {
            let mut child = Command::new(env::current_exe().unwrap());
            child.args(["--exact", NAME, "--test-threads=2"]).envs([("IS_MISSING", is_missing), ("CI", ci)]);
            child.envs(["PFLEX_SKIPPABLE", "PFLEX_SKIPPED"].map(|variable| (variable, "/dev/stderr")));
            let output = child.output().unwrap();
            let has = |end| String::from_utf8_lossy(&output.stderr).contains(&format!("{NAME}{end}\n"));
            [output.status.success(), has(""), has("\tneeds root")]
        };
        assert_eq!(run("true", ""), [true, true, true]);
        assert_eq!(run("true", "true"), [false, true, false]);
        assert_eq!(run("false", "true"), [true, true, false]);
    }
}
