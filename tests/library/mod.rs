//! `libpflex.so` against a real cluster, used by the C program `app.c`, which checks its own results. This file drives
//! the cluster around the application, and reads its data back through the NBD daemon.

mod admin;
mod two_clusters;
mod ublk_with_fake_kernel;

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    os::unix::fs::{PermissionsExt as _, symlink},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use rustix::process::Signal;

use crate::kit::{
    Cluster,
    io::{BLOCK, MIB, disk_of, eventually},
    stderr,
};

/// The number of chunks that `submit_writes` in the C test program writes.
const DEPTH: u64 = 32;

/// Whether a chunk begins with the block that the C test program makes of `stamp`.
fn has_stamp(disk: &mut pflex_jepsen::nbd::NbdClient, chunk: u64, stamp: u64) -> bool {
    let mut read = vec![0; BLOCK as usize];
    disk.read(chunk * MIB, &mut read).unwrap();
    read == stamp.to_le_bytes().repeat(BLOCK as usize / size_of::<u64>())
}

#[test]
fn an_application_reads_and_writes_through_pauses_a_snapshot_and_the_death_of_a_server() {
    let cluster = Cluster::start_with("--mdm 1 --sds 3 --sdc 1");
    let program = Program::compile(&cluster);
    let config = write_config(&cluster);
    program.expect_failure("io", &config, "-13", "pflex sdc add app");
    cluster.expect(0, "sdc add app");
    cluster.expect(0, "volume create db --size 64MiB");
    cluster.expect(0, "volume map db app");
    cluster.expect(0, "volume map db sdc1 --wait");
    let mut disk = disk_of(&cluster, "db");
    let mut wait_for_stamps = |first| {
        for chunk in 0..DEPTH {
            eventually("a write arrives although the application makes no call", || {
                has_stamp(&mut disk, chunk, first + chunk).then_some(())
            });
        }
    };

    let mut app = program.start("io", &config);
    app.at_step("snapshot", || {
        wait_for_stamps(200);
        cluster.expect(0, "snapshot create db@idle");
        cluster.expect(0, "volume map db@idle app --wait");
        assert!(cluster.expect(0, "sdc stats app").contains("db@idle"));
        // `volume export` must choose the client daemon that serves NBD, not the client embedded in the application.
        cluster.expect(0, &format!("volume export db@idle {}", cluster.dir().join("export").display()));
        program.expect_failure("io", &config, "-16", "another SDC runs");
    });
    app.at_step("freeze a server", || cluster.signal("sds1", Signal::STOP));
    app.at_step("kill it", || {
        cluster.kill("sds1");
        wait_for_stamps(300);
        cluster.up(0);
    });
    app.at_step("unmap the snapshot", || {
        cluster.expect(0, "volume unmap db@idle app");
        eventually("the client learns of the unmap", || {
            (!cluster.expect(0, "sdc stats app").contains("db@idle")).then_some(())
        });
    });
    app.expect_success();
    assert!((0..DEPTH).all(|chunk| has_stamp(&mut disk, chunk, 400 + chunk)));

    cluster.kill("mdm1");
    fs::remove_dir_all(cluster.dir().join("app")).unwrap();
    program.expect_failure("impatient", &config, "-110", &cluster.at(8001).to_string());
}

#[test]
fn an_application_needs_the_key_of_an_encrypted_volume_and_is_fenced_by_its_successor() {
    let cluster = Cluster::start();
    let program = Program::compile(&cluster);
    let config = write_config(&cluster);
    let key = cluster.dir().join("key");
    fs::write(&key, "5a".repeat(32)).unwrap();
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
    cluster.expect(0, "sdc add app");
    cluster.expect(0, &format!("volume create db --size 64MiB --key-file {}", key.display()));
    cluster.expect(0, "volume map db app");
    program.expect_failure("encrypted", &config, "-13", "volume_key_file");

    let text = format!("volume_key_file = {key:?}\n{}", fs::read_to_string(&config).unwrap());
    let successor = config.with_file_name("successor.toml");
    fs::write(&config, &text).unwrap();
    fs::write(&successor, text.replace("/app\"", "/successor\"")).unwrap();
    let mut app = program.start("encrypted", &config);
    app.at_step("take over", || program.start("read twice", &successor).expect_success());
    app.expect_success();
    program.start("read", &successor).expect_success();
}

pub(crate) fn write_config(cluster: &Cluster) -> PathBuf {
    let path = cluster.dir().join("app.toml");
    let dir = cluster.dir().join("app");
    fs::write(&path, format!("name = 'app'\nmdm = ['{}']\ndata_dir = {dir:?}\n", cluster.at(8001))).unwrap();
    path
}

/// The path of the compiled C test program `app.c`.
struct Program(PathBuf);

impl Program {
    /// Compiles the C test program. At run time it finds `libpflex.so` by its soname alone.
    fn compile(cluster: &Cluster) -> Self {
        // Cargo builds the shared library beside this test's binary, as a dependency.
        let library = std::env::current_exe().unwrap().with_file_name("libpflex.so");
        symlink(&library, cluster.dir().join("libpflex.so.1")).unwrap();
        let program = cluster.dir().join("application");
        let mut gcc = Command::new("gcc");
        gcc.args(
            "-std=c11 -Wall -Wextra -Werror -pedantic -pthread -Ifrontends/client/include tests/library/app.c"
                .split(' '),
        );
        gcc.arg("-L").arg(library.parent().unwrap()).args(["-lpflex", "-Wl,-rpath,$ORIGIN", "-o"]).arg(&program);
        let output = gcc.current_dir(env!("CARGO_MANIFEST_DIR")).output().unwrap();
        assert!(output.status.success(), "{}", stderr(&output));
        Self(program)
    }

    fn command(&self, scenario: &str, config: &Path) -> Command {
        let mut command = Command::new(&self.0);
        command.arg(scenario).arg(config).env_clear();
        command
    }

    fn start(&self, scenario: &str, config: &Path) -> Running {
        Running(self.command(scenario, config).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap())
    }

    fn expect_failure(&self, scenario: &str, config: &Path, result: &str, text: &str) {
        let printed = stderr(&self.command(scenario, config).output().unwrap());
        assert!(printed.contains(&format!(" is {result}, not 0")) && printed.contains(text), "{printed}");
    }
}

struct Running(Child);

impl Running {
    /// Runs `action` when the C test program pauses at this step.
    fn at_step(&mut self, step: &str, action: impl FnOnce()) {
        let mut line = String::new();
        BufReader::new(self.0.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(line.trim(), step);
        action();
        self.0.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
    }

    fn expect_success(mut self) {
        let status = self.0.wait().unwrap();
        assert!(status.success(), "{status}");
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}
