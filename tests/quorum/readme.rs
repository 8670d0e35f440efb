//! Runs the `console` blocks of the README and the tutorial with `scripts/test/manual.py`.
//!
//! Docker and its containers are stand-ins.

use std::{path::Path, process::Command};

use pflex_testing::Ports;

use crate::kit::{
    container_engine::{Engine, Receiver},
    io::eventually,
};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

#[test]
fn the_commands_of_the_readme_work_as_shown() {
    let session = Session::follow(&Path::new(ROOT).join("README.md"));
    assert!(session.has_passed, "{}", session.printed);
    let has_metrics = || session.store.has("pflex.cluster.finding.count").then_some(());
    eventually("the leader's metrics arrive over OTLP", has_metrics);
}

#[test]
fn the_commands_of_the_tutorial_work_as_shown() {
    let session = Session::follow(&Path::new(ROOT).join("docs/tutorial.md"));
    assert!(session.has_passed, "{}", session.printed);
}

#[test]
fn a_page_with_a_wrong_line_or_a_failing_command_does_not_pass() {
    for (step, message) in [("$ echo one\nother", "did not print 'other'"), ("$ false", "exited with 1")] {
        let page = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&page, format!("```console\n$ pflex up --help\n{step}\n```\n")).unwrap();
        let session = Session::follow(page.path());
        assert!(!session.has_passed && session.printed.contains(message), "{}", session.printed);
    }
}

/// What a page's commands have left. Dropping it removes their cluster.
struct Session {
    home: tempfile::TempDir,
    /// The store of the page's Grafana.
    store: Receiver,
    has_passed: bool,
    printed: String,
    _ports: Ports,
}

impl Session {
    fn follow(page: &Path) -> Self {
        let home = tempfile::tempdir().expect("a temporary directory");
        let ports = Ports::for_cluster();
        Engine::install(home.path(), "docker");
        let store = Receiver::listen(&[3000, 8428].map(|port| port + ports.base()));
        let mut script = Command::new(Path::new(ROOT).join("scripts/test/manual.py"));
        script.env("PFLEX", env!("CARGO_BIN_EXE_pflex")).arg(page).arg("--home").arg(home.path());
        let output = script.args(["--port-offset", &ports.base().to_string()]).output().expect("the script runs");
        let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        Self { home, store, has_passed: output.status.success(), printed, _ports: ports }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let home = self.home.path();
        let mut down = Command::new(env!("CARGO_BIN_EXE_pflex"));
        down.args(["down", "--wipe", "--yes", "--timeout", "1ms"]).env_clear().env("HOME", home);
        down.env("PATH", format!("{}/bin:/usr/bin:/bin", home.display())).env("PFLEX_ATTACH_ROOT", home.join("attach"));
        down.output().expect("pflex runs");
    }
}
