//! Faults under fio, with limits on its latency.

use std::{
    fs,
    time::{Duration, Instant},
};

use serde_json::Value;

use super::{
    await_health,
    load::{Job, Volume},
    reconfigure, require,
    sandbox::{self, Sandbox},
};
use crate::{
    chaos::{
        liveness::query,
        nemeses::{Nemesis, NemesisKind, Round, steps},
    },
    cluster::{Cluster, ClusterError, Process, Role, failed},
};

pub(super) const DEVICE: NemesisKind = NemesisKind {
    name: "acceptance-device",
    description: "fails all IO of one of a server's two disks: under 1 s",
    needs_hosts: false,
    unavailable: sandbox::unavailable,
    create: |cluster| Ok(Box::new(FailingDisk(Sandbox::start(cluster, "")?))),
};

const SERVER: Process = steps::server(0);
/// `verify_backlog` makes fio verify during the run, instead of after a full pass over the volume.
const VERIFIED: &str = "--iodepth=8 --verify=crc32c --verify_backlog=4096 --verify_fatal=1 --verify_state_save=0";
const TIMED: &str = "--iodepth=4 --norandommap=1 --percentile_list=99.9";
const EXIT_UNAVAILABLE: i32 = 6;

pub(super) fn leader(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let load = load_until_fault(round)?;
    let victim = kill_leader(round)?;
    expect_stall_under(round, load, 1_000)?;
    steps::start(round, victim)
}

pub(super) fn sds(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let load = load_until_fault(round)?;
    steps::kill(round, SERVER)?;
    expect_stall_under(round, load, 5_000)?;
    steps::start(round, SERVER)?;
    await_health(round.cluster, 120).map(|ms| round.expect(true, format!("healthy {ms} ms after the restart")))
}

/// Requests that were in flight when the server was stopped must not take effect when it resumes.
pub(super) fn freeze(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let load = load_until_fault(round)?;
    let margin = Duration::from_secs(5);
    steps::pause(round, SERVER)?;
    round.hold(round.options.time.saturating_sub(round.options.parameters.fault_at + margin).max(margin));
    steps::resume(round, SERVER)?;
    expect_stall_under(round, load, 5_000)?;
    await_health(round.cluster, 120).map(|ms| round.expect(true, format!("healthy {ms} ms after the load")))
}

/// Owns the disk, which must outlive the server.
struct FailingDisk(Sandbox);

impl Nemesis for FailingDisk {
    fn round(&mut self, round: &mut Round<'_>) -> Result<(), ClusterError> {
        let disk = self.0.run(round, "disk_failing")?;
        reconfigure(round, SERVER, |text| format!("{text}[[device]]\npath = {disk:?}\nformat_if_blank = true\n"))?;
        round.cluster.wait_while_running(Duration::from_secs(60), || {
            let devices = round.cluster.rows("device list -o json --sds", &[&SERVER.to_string()])?;
            require(devices.iter().filter(|it| it["in_service"] == true).count() == 2, "the new disk is not in service")
        })?;
        await_health(round.cluster, 60)?;
        // The pool's PGs are already placed, so the new disk gets replicas only by a rebalance.
        round.cluster.expect("pool rebalance default --wait --timeout 120s", &[])?;
        let load = load_until_fault(round)?;
        self.0.run(round, "disk_fail")?;
        expect_stall_under(round, load, 1_000)?;
        let log = fs::read_to_string(round.cluster.log_file(SERVER)).map_err(failed("read the server's log"))?;
        round.expect(log.contains("the device is down until it is reopened"), "the device went down");
        // The disk must now return by itself.
        self.0.run(round, "disk_repair").map(drop)
    }
}

pub(super) fn groups(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let pool: Value = query(round.cluster, "pool show default").map_err(ClusterError::Unexpected)?;
    let before = pool["pgs"].as_u64().unwrap_or(0);
    let load = load_until_fault(round)?;
    round.cluster.expect(&format!("pool set-pgs default {}", before * 4), &[])?;
    round.expect(before > 0, format!("{before} placement groups became {}", before * 4));
    expect_stall_under(round, load, 1_000)
}

pub(super) fn quorum(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let create = |cluster: &Cluster, name| {
        let started = Instant::now();
        (cluster.expect("volume create --size 64MiB --timeout 5s", &[name]), started.elapsed().as_millis())
    };
    let volume = Volume::create(round, "load", 1024)?;
    let first = kill_leader(round)?;
    let (created, ms) = create(round.cluster, "after-leader");
    created?;
    round.expect(ms <= 2_000, format!("a create took {ms} ms after the leader was killed (limit 2000 ms)"));
    let load = volume.write(round, VERIFIED, 20)?;
    round.hold(Duration::from_secs(5));
    let second = kill_leader(round)?;
    let (created, ms) = create(round.cluster, "without-quorum");
    let is_unavailable = matches!(created, Err(ClusterError::Command { status: Some(EXIT_UNAVAILABLE), .. }));
    require(is_unavailable, &format!("a create without a quorum must exit with {EXIT_UNAVAILABLE}: {created:?}"))?;
    round.expect(ms <= 8_000, format!("without a quorum it failed after {ms} ms (limit 8000 ms)"));
    expect_stall_under(round, load, 1_000)?;
    steps::start(round, second)?;
    round.cluster.wait_while_running(Duration::from_secs(15), || {
        let (created, ms) = create(round.cluster, "quorum-back");
        created.and(require(ms <= 5_000, "a create with two of three MDMs took over 5 s"))
    })?;
    expect_stall_under(round, volume.write(round, VERIFIED, 5)?, 1_000)?;
    steps::start(round, first)
}

pub(super) fn tail(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let volume = Volume::create(round, "load", 1024)?.fill(round, 512)?;
    let part = (round.options.time.as_secs() / 3).max(6);
    let mut quiet = Vec::new();
    let mut killed = Vec::new();
    let mut longest = 0;
    for _ in 0..3 {
        quiet.push(latency(round, volume.write(round, TIMED, part)?)?.0);
        let load = volume.write(round, TIMED, part)?;
        round.hold(Duration::from_secs(part / 3));
        let victim = kill_leader(round)?;
        let (p999_us, max_ms) = latency(round, load)?;
        killed.push(p999_us);
        longest = longest.max(max_ms);
        steps::start(round, victim)?;
        await_health(round.cluster, 60)?;
    }
    quiet.sort_unstable();
    killed.sort_unstable();
    let text = format!("p99.9 with the leader killed {killed:?} us, without {quiet:?} us (the median may double)");
    round.expect(killed[1] <= 2 * quiet[1], format!("{text}, longest write with a kill {longest} ms"));
    Ok(())
}

pub(super) fn outage(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let counters = |cluster: &Cluster| {
        let row = cluster.rows("sdc stats sdc1 -o json", &[])?.into_iter().find(|row| row["volume"] == "load");
        row.and_then(|row| Some(format!("{} retried, {} failed", row.get("retries")?, row.get("errors")?)))
            .ok_or_else(|| ClusterError::Unexpected("sdc1 has no counters for the volume".to_owned()))
    };
    let volume = Volume::create(round, "load", 1024)?.fill(round, 512)?;
    let (_, quiet_ms) = latency(round, volume.write(round, TIMED, 20)?)?;
    let before = counters(round.cluster)?;
    let mdms = round.cluster.processes_of(Role::Mdm);
    let load = volume.write(round, TIMED, 50)?;
    round.hold(Duration::from_secs(5));
    mdms.iter().try_for_each(|mdm| steps::kill(round, *mdm))?;
    round.hold(Duration::from_secs(30));
    mdms.iter().try_for_each(|mdm| steps::start(round, *mdm))?;
    let (p999_us, max_ms) = latency(round, load)?;
    await_health(round.cluster, 60)?;
    let after = counters(round.cluster)?;
    let text = format!("longest write {max_ms} ms (in 20 s before: {quiet_ms} ms), p99.9 {p999_us} us");
    round.expect(after == before, format!("{text}, requests: {after} (before: {before})"));
    Ok(())
}

fn kill_leader(round: &mut Round<'_>) -> Result<Process, ClusterError> {
    let leader = round.cluster.leader()?;
    steps::kill(round, leader).map(|()| leader)
}

/// Starts verified writes for the run's time, and returns when the fault is due.
fn load_until_fault(round: &Round<'_>) -> Result<Job, ClusterError> {
    let load = Volume::create(round, "load", 1024)?.write(round, VERIFIED, round.options.time.as_secs())?;
    round.hold(round.options.parameters.fault_at);
    Ok(load)
}

/// Waits for verified writes. An IO error or a wrong block makes fio fail.
fn expect_stall_under(round: &mut Round<'_>, load: Job, limit_ms: u64) -> Result<(), ClusterError> {
    let [writes, reads, write_ns, read_ns] =
        load.figures(round, ["/write/total_ios", "/read/total_ios", "/write/clat_ns/max", "/read/clat_ns/max"])?;
    let ms = write_ns.max(read_ns) / 1_000_000;
    let text = format!("no IO error, {writes} writes, {reads} blocks verified, longest stall {ms} ms");
    round.expect(ms < limit_ms && reads > 0, format!("{text} (limit {limit_ms} ms)"));
    Ok(())
}

/// Waits for timed writes, and returns their p99.9 in µs and their maximum in ms.
fn latency(round: &Round<'_>, load: Job) -> Result<(u64, u64), ClusterError> {
    let [p999, max] = load.figures(round, ["/write/clat_ns/percentile/99.900000", "/write/clat_ns/max"])?;
    Ok((p999 / 1_000, max / 1_000_000))
}
