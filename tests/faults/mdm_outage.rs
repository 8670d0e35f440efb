//! A client keeps serving IO while all MDMs are down, even across its own restart. A copy of its directory serves
//! nothing. When the MDMs return, the client registers again.

use std::{
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use pflex_jepsen::nbd::NbdClient;

use crate::kit::{
    Cluster,
    io::{TIMEOUT, eventually},
};

/// The length of the MDM outage. An IO token is valid for 60 s, of which at least 45 s remain when it begins.
const OUTAGE: Duration = Duration::from_secs(30);
const BLOCK: usize = 4096;

fn write(disk: &mut NbdClient, stamp: u64) {
    let block = stamp.to_le_bytes().repeat(BLOCK / 8);
    disk.write(stamp % 1000 * BLOCK as u64, &block, false).unwrap_or_else(|error| panic!("write {stamp}: {error}"));
}

fn expect_stamp(disk: &mut NbdClient, stamp: u64) {
    let mut read = vec![0; BLOCK];
    disk.read(stamp % 1000 * BLOCK as u64, &mut read).unwrap_or_else(|error| panic!("read {stamp}: {error}"));
    assert!(read == stamp.to_le_bytes().repeat(BLOCK / 8), "block {stamp} is not as it was written");
}

/// A storage client daemon that the test started from a given configuration; killed on drop.
struct ClientProcess(Child);

impl Drop for ClientProcess {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

fn kill_mdms(cluster: &Cluster) {
    (1..=3).for_each(|n| cluster.kill(&format!("mdm{n}")));
}

#[test]
fn a_client_serves_and_restarts_without_mdms_but_a_copy_of_it_does_not() {
    let cluster = Cluster::start_with("--mdm 3 --sds 2 --sdc 1");
    let open = || NbdClient::open(cluster.at(8005), "demo", TIMEOUT).ok();
    let mut disk = eventually("the volume is exported", open);
    (0..50).for_each(|stamp| write(&mut disk, stamp));
    let stats = || cluster.json("sdc stats sdc1 -o json")[0].clone();
    let before = stats();

    // IO continues without an MDM quorum, and while a new leader issues IO tokens stamped with a Raft log time that the
    // servers have not seen yet.
    let kept = cluster.dir().join("sdc1/data/kept-tokens");
    let modified =
        || std::fs::metadata(&kept).and_then(|file| file.modified()).expect("the client persists its tokens");
    kill_mdms(&cluster);
    let outage_start = Instant::now();
    let mut written = 50;
    let mut do_io = || {
        write(&mut disk, written);
        expect_stamp(&mut disk, written);
        written += 1;
        std::thread::sleep(Duration::from_millis(5));
    };
    while outage_start.elapsed() < OUTAGE {
        do_io();
    }
    let mdms: Vec<_> = (1..=3).map(|n| cluster.start_daemon(&format!("mdm{n}"))).collect();
    let old = modified();
    eventually("a newer token is persisted", || {
        do_io();
        (modified() > old).then_some(())
    });
    (0..200).for_each(|_| do_io());
    eventually("the MDMs are back", || cluster.run("status --check", &[]).status.success().then_some(()));
    let after = stats();
    println!("{written} writes; before {before}, after {after}");
    assert_eq!(after["errors"], before["errors"]);

    drop(mdms);
    std::thread::scope(|scope| {
        // Clone the running storage client: copy its directory, and give the copy its own ports.
        let copy = cluster.dir().join("copy");
        let copied = Command::new("cp").arg("-a").arg(cluster.dir().join("sdc1")).arg(&copy).status();
        assert!(copied.expect("cp runs").success());
        drop(disk);
        cluster.kill("sdc1");
        // The pid file lock and the ports are released only when the killed client's last thread exits.
        let lock = std::fs::File::open(cluster.dir().join("sdc1/pid")).expect("the client wrote its pid file");
        eventually("the killed client is gone", || lock.try_lock().is_ok().then_some(()));
        drop(lock);
        let config = std::fs::read_to_string(copy.join("config.toml")).expect("the configuration was copied");
        let mut config: toml::Table = config.parse().expect("TOML");
        config.remove("nbd_socket");
        let data = copy.join("data").display().to_string();
        config.insert("data_dir".into(), data.into());
        // The copy of the storage client needs its own pid file, because the original holds the other.
        config.insert("pid_file".into(), copy.join("pid").display().to_string().into());
        for (port, value) in [("nbd", 8305), ("control", 8303), ("management", 8304)] {
            config.insert(port.into(), cluster.at(value).to_string().into());
        }
        std::fs::write(copy.join("config.toml"), config.to_string()).expect("the file is writable");
        let log = std::fs::File::create(copy.join("log")).expect("the file is writable");
        let mut command = Command::new(env!("CARGO_BIN_EXE_pflex"));
        command.args(["sdc", "--config"]).arg(copy.join("config.toml")).env_clear().stdin(Stdio::null());
        let _copied = ClientProcess(command.stderr(log).spawn().expect("the binary runs"));
        let refused = scope.spawn(move || {
            eventually("the copied client logs why it waits", || {
                let log = std::fs::read_to_string(copy.join("log")).unwrap_or_default();
                log.contains("the cache was copied from another directory").then_some(())
            });
        });

        let log = std::fs::File::create(cluster.dir().join("sdc1/log-again")).expect("the file is writable");
        let mut command = Command::new(env!("CARGO_BIN_EXE_pflex"));
        command.args(["sdc", "--config"]).arg(cluster.dir().join("sdc1/config.toml")).env_clear().stdin(Stdio::null());
        let _client = ClientProcess(command.stderr(log).spawn().expect("the binary runs"));
        let mut disk = eventually("the killed client serves again", open);
        let mut read: Vec<_> = (written.saturating_sub(900)..written).collect();
        read.retain(|stamp| *stamp > 0);
        read.iter().for_each(|stamp| expect_stamp(&mut disk, *stamp));
        let resumed = written + 10_000;
        for stamp in resumed..resumed + 100 {
            write(&mut disk, stamp);
            expect_stamp(&mut disk, stamp);
        }
        refused.join().expect("the copy was refused");
        let opened = NbdClient::open(cluster.at(8305), "demo", Duration::from_secs(1));
        assert!(opened.is_err(), "the copied client exports no volume");
        drop(_copied);

        // The MDMs return. The client registers and gets new IO tokens, and IO continues on the same connection.
        let _mdms: Vec<_> = (1..=3).map(|n| cluster.start_daemon(&format!("mdm{n}"))).collect();
        eventually("the MDMs are back", || cluster.run("cluster status", &[]).status.success().then_some(()));
        let modified_before = modified();
        eventually("the client has newer tokens", || (modified() > modified_before).then_some(()));
        for stamp in resumed..resumed + 200 {
            write(&mut disk, stamp);
            expect_stamp(&mut disk, stamp);
        }
        let stats = stats();
        assert_eq!(stats["errors"], 0);
    });
}
