//! Restarts and outages are pauses, and every pause can be ended.

use std::{
    fs::File,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    thread::JoinHandle,
};

use rustix::process::{Pid, Signal, kill_process};

use crate::{
    attach::host::{Host, Mount, has_block, open_direct, sh, size_of, write_block},
    kit::{
        io::{MIB, eventually, has_finding, wait_for_json},
        second_pool::add_pool,
        send_signal,
    },
};

const ONE_CLIENT: &str = "--mdm 1 --sds 2 --sdc 1";
/// The blocks that a load overwrites. They are few, so that a stale write would soon meet a newer one.
const LOAD_BLOCKS: u64 = 8;

/// A thread that overwrites a file and checks, before each write, that the block still has the previous one.
struct Load {
    thread: JoinHandle<()>,
    writes: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
}

impl Load {
    fn start(file: &Path) -> Self {
        File::create(file).expect("the file is created");
        let file = open_direct(file);
        let writes = Arc::<AtomicU64>::default();
        let stop = Arc::<AtomicBool>::default();
        let count = Arc::clone(&writes);
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            for n in (0..).take_while(|_| !stopped.load(Relaxed)) {
                assert!(n < LOAD_BLOCKS || has_block(&file, n % LOAD_BLOCKS, n - LOAD_BLOCKS), "before write {n}");
                write_block(&file, n % LOAD_BLOCKS, n).expect("the write succeeds");
                if n % 5 == 0 {
                    file.sync_all().expect("the flush succeeds");
                }
                count.fetch_add(1, Relaxed);
            }
        });
        Self { thread, writes, stop }
    }

    /// Waits until every block has been checked and written again.
    fn expect_progress(&self) {
        let wanted = self.writes.load(Relaxed) + 2 * LOAD_BLOCKS;
        eventually("the load continues", || {
            assert!(!self.thread.is_finished(), "the load failed");
            (self.writes.load(Relaxed) >= wanted).then_some(())
        });
    }

    fn finish(self) {
        self.stop.store(true, Relaxed);
        self.thread.join().expect("the load has no error");
    }
}

fn stop(host: &Host, process: &str, signal: Signal) {
    host.signal(process, signal);
    host.wait_until_dead(process);
}

/// Starts a write that waits because the servers are down, and returns once the attachment says so.
fn start_waiting_write(host: &Host, device: &Path) -> JoinHandle<std::io::Result<()>> {
    let file = open_direct(device);
    ["sds1", "sds2"].into_iter().for_each(|server| stop(host, server, Signal::KILL));
    let write = std::thread::spawn(move || write_block(&file, 0, 1));
    host.wait_for_state("paused");
    write
}

/// Waits for a finding with `code`, and for an `io.interrupt` event that contains `cause`.
fn expect_interruption(host: &Host, code: &str, cause: &str) {
    wait_for_json(host, "status", |status| has_finding(status, code));
    wait_for_json(host, "event list", |events| {
        events.as_array().unwrap().iter().any(|it| it["kind"] == "io.interrupt" && it.to_string().contains(cause))
    });
}

#[test]
fn ext4_and_xfs_live_through_restarts_an_outage_and_a_resize() {
    let Some(host) = Host::start(ONE_CLIENT) else { return };
    let devices = ["ext4", "xfs"].map(|name| {
        host.expect(0, &format!("volume create {name} --size 320MiB"));
        host.attach(name)
    });
    let mounts = [Mount::new(&devices[0], "mkfs.ext4 -q -b 4096"), Mount::new(&devices[1], "mkfs.xfs -q")];
    let loads = mounts.each_ref().map(|mount| Load::start(&mount.path().join("load")));
    let restart = || {
        host.up(0);
        loads.iter().for_each(Load::expect_progress);
    };
    for signal in [Signal::KILL, Signal::TERM] {
        for (client, service) in [(true, false), (false, true), (true, true)] {
            if service {
                host.signal_service(signal);
            }
            if client {
                stop(&host, "sdc1", signal);
            }
            restart();
        }
    }
    host.signal_service(Signal::KILL);
    ["mdm1", "sds1", "sds2", "sdc1"].into_iter().for_each(|process| stop(&host, process, Signal::KILL));
    restart();

    let killed = host.holder("xfs").unwrap();
    kill_process(killed, Signal::KILL).unwrap();
    eventually("the holder is replaced", || host.holder("xfs").filter(|holder| *holder != killed));
    host.signal_service(Signal::KILL);
    restart();

    for (name, device) in ["ext4", "xfs"].into_iter().zip(&devices) {
        host.expect(0, &format!("volume resize {name} --size 400MiB"));
        eventually("the kernel has the new size", || (size_of(device) == 400 * MIB).then_some(()));
    }
    // Growing a mounted ext4 needs CAP_SYS_RESOURCE, which containers often lack; `make test-kernel` does that.
    assert!(sh(&format!("xfs_growfs {}", mounts[1].path().display())).contains("to 102400"));
    loads.iter().for_each(Load::expect_progress);
    loads.into_iter().for_each(Load::finish);
    drop(mounts);
    sh(&format!("e2fsck -fn {} && xfs_repair -n {}", devices[0].display(), devices[1].display()));
}

#[test]
fn io_outlasts_the_clients_deadline_unless_the_attachment_has_one() {
    let Some(host) = Host::start(ONE_CLIENT) else { return };
    let config = host.dir().join("sdc1/config.toml");
    std::fs::write(&config, format!("io_deadline_s = 1\n{}", std::fs::read_to_string(&config).unwrap())).unwrap();
    stop(&host, "sdc1", Signal::TERM);
    host.up(0);
    host.expect(0, "volume create limited --size 4MiB");
    let unlimited = host.attach("demo");
    let limited = open_direct(&host.attach("limited --io-deadline 1s"));

    // The state is paused only after a write has waited for several times the client's deadline.
    let write = start_waiting_write(&host, &unlimited);
    assert!(write_block(&limited, 0, 1).is_err());
    expect_interruption(&host, "attachment-failed", "--io-deadline");
    host.up(0);
    write.join().unwrap().unwrap();
    eventually("IO works again after the deadline has failed some", || write_block(&limited, 0, 2).ok());
    assert!(has_block(&open_direct(&unlimited), 0, 1) && has_block(&limited, 0, 2));
}

#[test]
fn a_forced_detach_and_an_unmap_end_waiting_io() {
    let Some(host) = Host::start(ONE_CLIENT) else { return };
    let device = host.attach("demo");
    let write = start_waiting_write(&host, &device);
    let holder = host.holder("demo").unwrap();
    stop(&host, "sdc1", Signal::KILL);
    host.refuses(4, "volume detach demo", "is open in");
    host.expect(0, "volume detach demo --force");
    assert!(write.join().unwrap().is_err());
    assert!(!device.exists() && !Path::new(&format!("/proc/{}/fd/1", holder.as_raw_nonzero())).exists());
    host.up(0);
    wait_for_json(&host, "volume show demo", |volume| volume["attachments"] == serde_json::json!([]));

    let write = start_waiting_write(&host, &host.attach("demo"));
    // The command itself waits for the servers, which are down.
    eventually("the write ends", || {
        host.run("volume unmap demo sdc1 --yes --timeout 2s", &[]);
        write.is_finished().then_some(())
    });
    assert!(write.join().unwrap().is_err());
    host.up(0);
    host.expect(0, "volume map demo sdc1 --wait");
    host.signal_service(Signal::KILL);
    let failed = host.wait_for_state("failed");
    assert!(failed["reason"].as_str().unwrap().contains("unmapped") && !device.exists(), "{failed}");
    write_block(&open_direct(&host.attach("demo")), 0, 1).unwrap();
}

#[test]
fn a_revocation_that_the_client_missed_fails_the_attachment() {
    let Some(host) = Host::start(crate::kit::OLD_LAYOUT) else { return };
    for (revoke, reason) in
        [("volume unmap demo sdc1 --yes", "unmapped"), ("volume map demo sdc1 --access ro", "write access was revoked")]
    {
        let device = open_direct(&host.attach("demo"));
        write_block(&device, 0, 1).unwrap();
        host.wait_for_limit("attachments per host", 1);
        stop(&host, "sdc1", Signal::KILL);
        let write = std::thread::spawn(move || write_block(&device, 0, 2));
        host.expect(0, revoke);
        host.expect(0, "volume map demo sdc1 --access rw");
        host.up(0);
        assert!(write.join().unwrap().is_err(), "the write was acknowledged after `{revoke}`");
        let failed = host.wait_for_state("failed");
        assert!(failed["reason"].as_str().unwrap().contains(reason), "{failed}");
        assert!(has_block(&open_direct(&host.attach("demo")), 0, 1));
    }
}

#[test]
fn reports_follow_a_killed_service_and_a_removed_device() {
    let Some(host) = Host::start(ONE_CLIENT) else { return };
    let device = host.attach("demo");
    host.signal_service(Signal::KILL);
    let is_named = |json: &serde_json::Value| json.to_string().contains("the attach service has not connected");
    wait_for_json(&host, "status", is_named);
    wait_for_json(&host, "volume show demo", |volume| volume["attachments"][0]["state"] == "paused");
    host.wait_for_state("active");
    wait_for_json(&host, "status", |json| !is_named(json));

    std::fs::remove_file(&device).unwrap();
    assert!(host.attach("demo").exists(), "a removed link is restored");
    sh(&format!("losetup -d {}", device.canonicalize().unwrap().display()));
    host.wait_for_state("failed");
    wait_for_json(&host, "volume show demo", |volume| volume["attachments"][0]["state"] == "failed");
    expect_interruption(&host, "attachment-failed", "removed the device");
    host.expect(0, "volume detach demo");
    wait_for_json(&host, "status", |status| status["health"] == "ok");
}

#[test]
fn a_stale_device_is_replaced_and_only_a_persistent_attachment_returns_by_itself() {
    let Some(host) = Host::start(ONE_CLIENT) else { return };
    host.expect(0, "volume create kept --size 4MiB");
    let plain = host.attach("demo");
    let kept = host.attach("kept --persistent");
    write_block(&open_direct(&kept), 0, 7).unwrap();
    // A container's restart kills the holders too.
    let holders = ["demo", "kept"].map(|volume| host.holder(volume).unwrap());
    host.signal_service(Signal::KILL);
    holders.into_iter().for_each(|holder| kill_process(holder, Signal::KILL).unwrap());
    eventually("the holders exit", || host.holder("demo").or(host.holder("kept")).is_none().then_some(()));
    stop(&host, "sdc1", Signal::KILL);

    wait_for_json(&host, "volume attachments", |listed| {
        listed[0]["state"] == "failed" && listed[1]["state"] == "paused" && !plain.exists() && !kept.exists()
    });
    host.up(0);
    eventually("the persistent attachment is back", || kept.exists().then_some(()));
    assert!(has_block(&open_direct(&kept), 0, 7));
    write_block(&open_direct(&host.attach("demo")), 0, 1).unwrap();
}

#[test]
fn a_killed_service_does_not_suspend_an_io_deadline() {
    let Some(host) = Host::start(ONE_CLIENT) else { return };
    let device = open_direct(&host.attach("demo --io-deadline 1s"));
    stop(&host, "sdc1", Signal::KILL);
    let pid = std::fs::read_to_string(host.attach_root().join("run/pid")).unwrap();
    sh(&format!("kill -9 {pid}"));
    let write = std::thread::spawn(move || write_block(&device, 0, 1));
    eventually("the write ends", || write.is_finished().then_some(()));
    assert!(write.join().unwrap().is_err());
    host.up(0);
    expect_interruption(&host, "attachment-failed", "--io-deadline");
}

#[test]
fn a_frozen_service_is_reported() {
    let Some(host) = Host::start(ONE_CLIENT) else { return };
    host.expect(0, "settings set health.stale_ms=10000");
    host.attach("demo");
    let pid = std::fs::read_to_string(host.attach_root().join("run/pid")).unwrap();
    let service = Pid::from_raw(pid.trim().parse().unwrap()).unwrap();
    send_signal(service.as_raw_pid(), Signal::STOP);
    let expect = || expect_interruption(&host, "io-blocked", "the attach service does not respond");
    // The host can remove its device only through a running service.
    let reported = std::panic::catch_unwind(std::panic::AssertUnwindSafe(expect));
    kill_process(service, Signal::CONT).unwrap();
    reported.unwrap();
    wait_for_json(&host, "status", |status| !has_finding(status, "io-blocked"));
}

#[test]
fn large_writes_leave_the_reserve_of_a_full_pool_to_small_ones() {
    let Some(host) = Host::start(ONE_CLIENT) else { return };
    let config = host.dir().join("sdc1/config.toml");
    std::fs::write(&config, format!("full_wait_s = 1\n{}", std::fs::read_to_string(&config).unwrap())).unwrap();
    stop(&host, "sdc1", Signal::TERM);
    host.up(0);
    let _server = add_pool(&host, "sync", 256 * MIB);
    host.expect(0, "volume create large --size 512MiB --pool other");
    let device = host.attach("large");
    let dd = |words| sh(&format!("yes | dd of={} iflag=fullblock oflag=direct,seek_bytes {words}", device.display()));
    // With this offset, the driver's last piece of each write is the one that needs a new chunk.
    assert!(dd("bs=1M seek=32K 2>&1; true").contains("No space left"));
    dd("bs=256K count=4 seek=500M");
}
