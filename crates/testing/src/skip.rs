//! Reports tests that this machine or user cannot run. Rust's test harness would count them as passed.

use std::{env, fmt::Display, fs::File, io::Write as _, thread};

/// Reports that the calling test, or a part of it, does not run. Appends a line to the file that `PFLEX_SKIPPED`
/// names, which `scripts/test/skipped.sh` sums up.
///
/// # Panics
/// If `CI` is set: there every test must run.
#[track_caller]
pub fn skip(reason: impl Display) {
    assert!(env::var_os("CI").is_none_or(|ci| ci.is_empty()), "no test may be skipped under CI: {reason}");
    let test = match (env::var("NEXTEST_BINARY_ID"), env::var("NEXTEST_TEST_NAME")) {
        (Ok(binary), Ok(name)) => format!("{binary} {name}"),
        _ => thread::current().name().unwrap_or("unnamed").to_owned(),
    };
    eprintln!("SKIPPED {test}: {reason}");
    if let Some(path) = env::var_os("PFLEX_SKIPPED") {
        // One write, so that the lines of parallel tests do not mix.
        let line = format!("{test}\t{}\n", reason.to_string().replace(['\n', '\t'], " "));
        let file = File::options().append(true).create(true).open(path);
        file.and_then(|mut file| file.write_all(line.as_bytes())).expect("PFLEX_SKIPPED names a writable file");
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_skip_is_recorded_and_fails_under_ci() {
        const NAME: &str = "skip::tests::a_skip_is_recorded_and_fails_under_ci";
        if env::var_os("IS_CHILD").is_some() {
            return skip("needs\nroot");
        }
        let run = |ci| {
            let mut child = Command::new(env::current_exe().unwrap());
            child.args(["--exact", NAME, "--test-threads=2"]);
            child.envs([("IS_CHILD", "1"), ("CI", ci), ("PFLEX_SKIPPED", "/dev/stderr")]).output().unwrap()
        };
        let local = run("");
        assert!(local.status.success());
        assert!(String::from_utf8_lossy(&local.stderr).contains(&format!("{NAME}\tneeds root\n")), "{local:?}");
        assert!(!run("true").status.success());
    }
}
