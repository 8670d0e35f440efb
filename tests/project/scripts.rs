//! The scripts behind the README's two commands: the installation of packages, and the totals of `make test`.

use std::{
    fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    process::{Command, Stdio},
};

/// Returns whether the script succeeded, and all its output. `$0` is the repository.
fn bash(script: &str, dir: &tempfile::TempDir) -> (bool, String) {
    let mut command = Command::new("bash");
    command.args(["-c", &format!("exec 2>&1\n{script}"), env!("CARGO_MANIFEST_DIR")]);
    let output = command.current_dir(dir).stdin(Stdio::null()).output().unwrap();
    (output.status.success(), String::from_utf8(output.stdout).unwrap())
}

/// Runs the set-up for a user who has no compiler, and whose `sudo` needs a password. Also returns the calls of apt.
fn set_up(has_terminal: bool, knows_password: bool) -> (bool, String, String) {
    let dir = tempfile::tempdir().unwrap();
    for tool in ["bash", "dirname", "env"] {
        symlink(format!("/usr/bin/{tool}"), dir.path().join(tool)).unwrap();
    }
    let sudo = format!(r#"[ "$1" != -n ] && echo Password: && {knows_password} && "$@""#);
    for (tool, body) in [("id", "echo 1000"), ("sudo", &sudo), ("apt-get", "echo $* >>calls"), ("cargo", "")] {
        fs::write(dir.path().join(tool), format!("#!/bin/sh\n{body}\n")).unwrap();
        fs::set_permissions(dir.path().join(tool), fs::Permissions::from_mode(0o755)).unwrap();
    }
    let setup = r#""PATH='$PWD' '$0/scripts/build/setup.sh' build""#;
    let shell = if has_terminal { "SHELL=/bin/sh script --quiet --return /dev/null -c" } else { "sh -c" };
    let (succeeded, output) = bash(&format!("{shell} {setup}"), &dir);
    (succeeded, output, fs::read_to_string(dir.path().join("calls")).unwrap_or_default())
}

#[test]
fn on_a_terminal_the_set_up_names_the_packages_before_sudo_asks() {
    let (succeeded, output, calls) = set_up(true, true);
    assert!(succeeded, "{output}");
    assert!(output.split_once("Password:").unwrap().0.contains("gcc g++"), "{output}");
    assert!(calls.starts_with("install") && calls.contains("gcc g++"), "{calls}");
}

#[test]
fn without_a_terminal_or_the_password_the_set_up_lists_the_packages() {
    for has_terminal in [false, true] {
        let (succeeded, output, calls) = set_up(has_terminal, !has_terminal);
        assert!(!succeeded && output.contains("needs root: apt-get install gcc g++"), "{output}");
        assert_eq!((output.contains("Password:"), calls.as_str()), (has_terminal, ""), "{output}");
    }
}

#[test]
fn the_set_up_names_the_rust_version_if_cargo_is_too_old() {
    let dir = tempfile::tempdir().unwrap();
    let cargo = dir.path().join("cargo");
    fs::write(&cargo, "#!/bin/sh\necho cargo 1.65.0\n").unwrap();
    fs::set_permissions(cargo, fs::Permissions::from_mode(0o755)).unwrap();
    let (succeeded, output) = bash(r#"PATH=$PWD:$PATH "$0/scripts/build/setup.sh" build"#, &dir);
    let needed = format!("needs Rust {}, but", env!("CARGO_PKG_RUST_VERSION"));
    assert!(!succeeded && output.contains(&needed) && output.contains("is 1.65"), "{output}");
}

#[test]
fn without_apt_the_set_up_names_the_missing_programs() {
    let dir = tempfile::tempdir().unwrap();
    for tool in ["bash", "dirname", "env", "id"] {
        symlink(format!("/usr/bin/{tool}"), dir.path().join(tool)).unwrap();
    }
    let (succeeded, output) = bash(r#"PATH=$PWD "$0/scripts/build/setup.sh" build"#, &dir);
    assert!(!succeeded && output.contains("package manager: gcc, g++, strip, flock"), "{output}");
    assert!(!output.contains("apt"), "{output}");
}

#[test]
fn the_totals_count_every_failure() {
    const PASSED: &str = r#"<testcase name="passes" classname="crate"/>"#;
    const FAILED: &str = "<testcase name=\"fails\" classname=\"crate\">\n<failure type=\"test failure\"/>";
    const EXPLAINED: &str =
        "<testcase name=\"fails\" classname=\"crate\">\n<failure type=\"t\">at a.rs:1:\n&quot;a&quot; &lt; b</failure>";
    let suite =
        |report: &str, status: u8| format!("run() {{ echo '{report}' >xml; return {status}; }}; suite s xml run");
    let skip = |test: &str| format!("; printf 'crate {test}\\tneeds root\\n' >skipped");
    let both = format!("{FAILED}\n{PASSED}");
    for (steps, end) in [
        ("step a false; step b true; step c false".to_owned(), "FAILED a\nFAILED c\ntest: 1 passed, 2 failed, 0"),
        (suite(PASSED, 0), "test: 1 passed, 0 failed, 0"),
        (suite(PASSED, 0) + &skip("passes"), "SKIPPED crate passes: needs root\ntest: 0 passed, 0 failed, 1"),
        (suite(&both, 100) + &skip("fails"), "FAILED crate fails\ntest: 1 passed, 1 failed, 0"),
        (suite(EXPLAINED, 100), "at a.rs:1:\n\"a\" < b\nFAILED crate fails\ntest: 0 passed, 1 failed, 0"),
        // The runner itself fails, or leaves only the report of an earlier run.
        (suite(PASSED, 1), "FAILED s\ntest: 1 passed, 1 failed, 0"),
        (format!("echo '{PASSED}' >xml; suite s xml true"), "FAILED s\ntest: 0 passed, 1 failed, 0"),
    ] {
        let prologue = r#"set -uo pipefail; . "$0/scripts/lib/steps.sh"; PFLEX_SKIPPED=skipped; : >skipped"#;
        let (succeeded, output) = bash(&format!("{prologue}; {steps}; totals"), &tempfile::tempdir().unwrap());
        assert!(output.ends_with(&format!("{end} skipped\n")), "{steps}: {output}");
        assert_eq!(succeeded, !end.contains("FAILED"), "{steps}");
    }
}
