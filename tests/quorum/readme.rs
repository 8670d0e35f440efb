//! Runs the `console` blocks of the README and the tutorial, and compares their output with the page, apart from
//! numbers.
//!
//! Docker and its containers are stand-ins. `make chaos` is only resolved: `tests/faults/chaos.rs` runs that nemesis.

use std::process::{Command, Output};

use pflex_testing::Ports;

use crate::kit::{
    container_engine::{Engine, Receiver},
    io::eventually,
};

const README: &str = include_str!("../../README.md");
const TUTORIAL: &str = include_str!("../../docs/tutorial.md");
const PRELUDE: &str = r#"
exec 2>&1
pflex() { if [ "$1" = up ]; then "$BINARY" "$@" --port-offset "$OFFSET" --device-size 4GiB; else "$BINARY" "$@"; fi; }
qemu-io() { command qemu-io "${@/:8005/:$((8005 + OFFSET))}"; }
make() { command make --dry-run "$@"; }
"#;

#[test]
fn the_commands_of_the_readme_work_as_shown() {
    let (_shell, store) = follow(README);
    eventually("the leader's metrics arrive over OTLP", || store.has("pflex.cluster.finding.count").then_some(()));
}

#[test]
fn the_commands_of_the_tutorial_work_as_shown() {
    follow(TUTORIAL);
}

/// Runs a page's commands, and returns the store of their Grafana too. Dropping the shell removes their cluster.
fn follow(page: &str) -> (Shell, Receiver) {
    let shell = Shell { home: tempfile::tempdir().expect("a temporary directory"), ports: Ports::for_cluster() };
    Engine::install(shell.home.path(), "docker");
    let store = Receiver::listen(&[3000, 8428].map(|port| port + shell.ports.base()));
    let blocks = page.split("```console").skip(1).filter_map(|rest| rest.split("```").next());
    let mut exports = String::new();
    for step in blocks.flat_map(|block| block.split("\n$ ").skip(1)) {
        let (command, shown) = step.split_once('\n').unwrap_or((step, ""));
        if command.starts_with("export ") {
            exports += &format!("{command}\n");
        }
        eventually(command, || {
            let output = shell.run(&format!("{exports}{command}"));
            let printed = String::from_utf8_lossy(&output.stdout);
            assert!(output.status.success(), "{command}: {printed}");
            let missing =
                shown.lines().find(|line| *line != "..." && !printed.lines().any(|it| shape(it) == shape(line)));
            // Only the views may take a moment to get there.
            assert!(missing.is_none() || ["pflex status", "pflex mdm list"].contains(&command), "{command}: {printed}");
            missing.inspect(|line| println!("{line:?} is not in:\n{printed}")).is_none().then_some(())
        });
    }
    (shell, store)
}

/// Returns a line's words without their digits.
fn shape(line: &str) -> Vec<String> {
    line.split_whitespace().map(|word| word.replace(|c: char| c.is_ascii_digit(), "")).collect()
}

struct Shell {
    home: tempfile::TempDir,
    ports: Ports,
}

impl Shell {
    fn run(&self, command: &str) -> Output {
        let mut bash = Command::new("bash");
        bash.arg("-c").arg(format!("{PRELUDE}{command}")).current_dir(env!("CARGO_MANIFEST_DIR")).env_clear();
        bash.env("PATH", format!("{}/bin:/usr/local/bin:/usr/bin:/bin", self.home.path().display()))
            .env("HOME", self.home.path());
        bash.env("PFLEX_ATTACH_ROOT", self.home.path().join("attach"));
        bash.env("BINARY", env!("CARGO_BIN_EXE_pflex")).env("OFFSET", self.ports.base().to_string());
        bash.output().expect("bash runs")
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        self.run("pflex down --wipe --yes --timeout 1ms");
    }
}
