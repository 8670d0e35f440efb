//! A further host of a test cluster: one of its clients, with an attach service of its own.

use std::{
    path::PathBuf,
    process::{Command, Output, Stdio},
};

use rustix::process::Signal;

use crate::{
    attach::host::{Host, signal_service_in},
    kit::stderr,
};

/// Works on the volume `db`, and detaches it on drop.
pub(super) struct Node<'a> {
    host: &'a Host,
    client: &'static str,
}

impl Drop for Node<'_> {
    fn drop(&mut self) {
        self.run("volume detach db --force --timeout 5s");
        signal_service_in(&self.root(), Signal::KILL);
    }
}

impl<'a> Node<'a> {
    /// Creates the volume, and returns the hosts of `sdc1` and `sdc2`.
    pub(super) fn pair(host: &'a Host) -> [Self; 2] {
        host.expect(0, "volume create db --size 16MiB");
        ["sdc1", "sdc2"].map(|client| Self { host, client })
    }

    pub(super) fn path(&self) -> PathBuf {
        self.root().join("dev/db")
    }

    pub(super) fn attach_command(&self, flags: &str) -> Command {
        self.command(&format!("volume attach db --driver fuse --sdc {} {flags}", self.client))
    }

    pub(super) fn try_attach(&self, flags: &str) -> Output {
        self.attach_command(flags).output().expect("the binary runs")
    }

    #[track_caller]
    pub(super) fn attach(&self, flags: &str) -> PathBuf {
        let output = self.try_attach(flags);
        assert!(output.status.success(), "attach {flags} on {}: {}", self.client, stderr(&output));
        self.path()
    }

    pub(super) fn run(&self, words: &str) -> Output {
        self.command(words).output().expect("the binary runs")
    }

    #[track_caller]
    pub(super) fn expect(&self, status: i32, words: &str) {
        let output = self.run(words);
        assert_eq!(output.status.code(), Some(status), "{words} on {}: {}", self.client, stderr(&output));
    }

    fn root(&self) -> PathBuf {
        self.host.home().join(self.client)
    }

    fn command(&self, words: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_pflex"));
        command.args(words.split_whitespace()).env_clear().env("HOME", self.host.home());
        command.env("PFLEX_ATTACH_ROOT", self.root()).stdin(Stdio::null());
        command
    }
}
