//! The snapshot workload: chains of dependent writes run across two volumes and all SDCs, while group snapshots are
//! taken, read and deleted.
//!
//! Each new snapshot is checked for crash consistency (`crash_consistency_check`). It is read again before its deletion
//! and must be unchanged, although neighbouring snapshots have been deleted and merged. A failed command must create
//! either all snapshots of the group or none.

pub(crate) mod crash_consistency_check;
mod dependent_writes;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle, Scope, ScopedJoinHandle},
    time::{Duration, Instant},
};

use crate::{
    cluster::{Admin, Cluster, ClusterError},
    history::{Content, Recorder},
    nbd::{Address, NbdClient},
    workload::{BLOCK_BYTES, stamp},
};
use dependent_writes::{CELLS, Cell, Chain, VOLUME_BYTES};

const VOLUMES: [&str; 2] = ["chain-a", "chain-b"];
const CHAINS: u64 = 3;
/// The number of snapshot groups that the snapshot test workload keeps at a time.
const RETAINED_GROUPS: usize = 4;
/// The maximum number of old snapshot groups that the test workload may be deleting, besides those it keeps.
const RETIRING: usize = 8;
/// Timeout for the snapshot test workload's IO and retries; longer than any round of injected faults.
const TIMEOUT: Duration = Duration::from_secs(150);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// How the snapshot consistency test takes the snapshots of its two volumes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Method {
    /// Snapshot both test volumes atomically, with one command.
    Group,
    /// A planted bug: the snapshots are taken one after the other with writes in between, but checked as a group.
    OneByOne,
}

/// The results of the Jepsen workload that checks snapshots for crash consistency.
#[derive(Debug, Default)]
pub struct SnapshotReport {
    /// The number of snapshot groups that the test took and found crash-consistent.
    pub verified: usize,
    /// The crash-consistency violations that the test found in snapshots.
    pub violations: Vec<String>,
}

/// A handle to the running Jepsen workload that takes snapshots under load and checks them.
#[derive(Debug)]
pub struct SnapshotWorkload {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<SnapshotReport>,
}

impl SnapshotWorkload {
    /// Creates the workload's volumes and starts it.
    ///
    /// # Errors
    /// If the volumes cannot be created.
    pub fn start(cluster: &Cluster, method: Method, seed: u64, recorder: &Arc<Recorder>) -> Result<Self, ClusterError> {
        cluster.create_volume(VOLUMES[0], VOLUME_BYTES)?;
        let servers = cluster.create_volume(VOLUMES[1], VOLUME_BYTES)?;
        let (admin, recorder, stop) = (cluster.admin(), Arc::clone(recorder), Arc::new(AtomicBool::new(false)));
        let chains = (0..CHAINS).map(Chain::new).collect();
        let snapshotter = Snapshotter { admin, recorder, servers, chains, method, seed, stop: Arc::clone(&stop) };
        Ok(Self { stop, thread: thread::spawn(move || snapshotter.run()) })
    }

    /// Stops after the snapshot in progress, verifies the remaining snapshots once more, and returns the results.
    pub fn stop(self) -> SnapshotReport {
        self.stop.store(true, Ordering::SeqCst);
        self.thread.join().expect("the snapshot workload does not panic")
    }
}

/// The snapshots of both volumes, and the values first read from them, against which later reads are compared.
struct Group {
    names: [String; 2],
    cells: Vec<Vec<u64>>,
}

struct Snapshotter {
    admin: Admin,
    recorder: Arc<Recorder>,
    servers: Vec<Address>,
    chains: Vec<Chain>,
    method: Method,
    seed: u64,
    stop: Arc<AtomicBool>,
}

impl Snapshotter {
    fn run(&self) -> SnapshotReport {
        let (mut report, done) = (SnapshotReport::default(), AtomicBool::new(false));
        thread::scope(|scope| {
            for chain in &self.chains {
                scope.spawn(|| chain.write_until(&done, &self.servers, self.seed));
            }
            let outcome = self.take_until_stopped(scope, &mut report.verified);
            report.violations.extend(outcome.err());
            done.store(true, Ordering::SeqCst);
        });
        report
    }

    /// Takes, checks and deletes snapshots until stopped. Returns at the first violation, keeping the snapshot for
    /// inspection.
    fn take_until_stopped<'s>(&'s self, scope: &'s Scope<'s, '_>, verified: &mut usize) -> Result<(), String> {
        let (mut retained, mut retiring) = (Vec::new(), Vec::new());
        let joined = |thread: ScopedJoinHandle<'s, Result<(), String>>| {
            thread.join().expect("deleting a snapshot does not panic")
        };
        for round in 0_usize.. {
            if let Some(group) = self.take(VOLUMES.map(|volume| format!("{volume}@s{round}")))? {
                *verified += 1;
                retained.push(group);
            }
            if self.stop.load(Ordering::SeqCst) {
                break;
            }
            if retained.len() > RETAINED_GROUPS {
                let group = retained.remove(round % retained.len());
                // Delete in the background: unmapping takes a second, during which faults would hit no snapshot
                // creation.
                retiring.push(scope.spawn(move || self.is_unchanged(&group).and_then(|()| self.delete(&group))));
            }
            if retiring.len() > RETIRING {
                joined(retiring.remove(0))?;
            }
        }
        retiring.into_iter().try_for_each(joined)?;
        if *verified == 0 {
            return Err("no snapshot could be taken".to_owned());
        }
        retained.iter().try_for_each(|group| self.is_unchanged(group))
    }

    fn take(&self, names: [String; 2]) -> Result<Option<Group>, String> {
        let both = names.join(" ");
        let before: Vec<u64> = self.chains.iter().map(Chain::acknowledged).collect();
        self.recorder.fault(format!("snapshot {both}: the writers have reached writes {before:?}"));
        let answer = match self.method {
            Method::Group => self.admin.run(&format!("snapshot create {both}")),
            Method::OneByOne => self.take_one_by_one(&names),
        };
        if let Err(why) = answer {
            self.recorder.fault(format!("snapshot {both}: {why}"));
            let all = retry(|| self.admin.run("snapshot list -o name"))?;
            match names.iter().filter(|name| all.lines().any(|line| line == *name)).count() {
                0 => return Ok(None),
                1 => return Err(format!("only one snapshot of the group {both} exists")),
                _both => {}
            }
        }
        let after: Vec<u64> = self.chains.iter().map(Chain::issued).collect();
        for name in &names {
            retry(|| self.admin.run(&format!("volume map {name} sdc1 --access ro")))?;
        }
        let cells = self.read(&names)?;
        for (chain, cells) in cells.iter().enumerate() {
            let allowed = before[chain]..=after[chain];
            crash_consistency_check::check(cells, &allowed)
                .map_err(|broken| format!("{both}, chain {chain}: {broken}; it has {cells:?}"))?;
        }
        Ok(Some(Group { names, cells }))
    }

    fn take_one_by_one(&self, [first, second]: &[String; 2]) -> Result<String, String> {
        self.admin.run(&format!("snapshot create {first}"))?;
        let goal = self.chains[0].issued() + CELLS;
        retry(|| (self.chains[0].acknowledged() >= goal).then_some(()).ok_or("the write chain is stalled"))?;
        self.admin.run(&format!("snapshot create {second}"))
    }

    fn is_unchanged(&self, group: &Group) -> Result<(), String> {
        let now = self.read(&group.names)?;
        if now == group.cells {
            Ok(())
        } else {
            Err(format!("snapshots {:?} have changed: they held {:?}, and now hold {now:?}", group.names, group.cells))
        }
    }

    /// Reads all written blocks of a snapshot group. IO errors are retried, but corrupt content is a violation
    /// immediately.
    fn read(&self, names: &[String; 2]) -> Result<Vec<Vec<u64>>, String> {
        let mut disks: [Option<NbdClient>; 2] = [None, None];
        let mut read = |Cell { volume, offset, block }| {
            let (name, mut data) = (&names[volume], [0; BLOCK_BYTES]);
            let outcome = retry(|| {
                let open = || NbdClient::open(self.servers[0].clone(), name, TIMEOUT);
                let mut disk = disks[volume].take().map_or_else(open, Ok)?;
                disk.read(offset, &mut data).map(|()| disks[volume] = Some(disk))
            });
            match outcome.map(|()| stamp::read(self.seed, block, &data)) {
                Ok(Content::Whole(value)) => Ok(value.0),
                Ok(Content::Broken(what)) | Err(what) => Err(format!("{name} at {offset}: {what}")),
            }
        };
        self.chains.iter().map(|chain| (0..CELLS).map(|cell| read(chain.cell(cell))).collect()).collect()
    }

    /// Unmaps and deletes a snapshot group. Any command may fail under faults, so the snapshot list decides success.
    fn delete(&self, Group { names, .. }: &Group) -> Result<(), String> {
        retry(|| {
            thread::scope(|scope| {
                for name in names {
                    scope.spawn(move || self.admin.run(&format!("volume unmap {name} sdc1 --yes")));
                }
            });
            let Err(why) = self.admin.run(&format!("snapshot delete --yes {}", names.join(" "))) else { return Ok(()) };
            if self.admin.run("snapshot list -o name")?.lines().any(|line| line == names[0]) {
                Err(why)
            } else {
                Ok(())
            }
        })
    }
}

/// Retries `attempt` until it succeeds or `TIMEOUT` has passed.
fn retry<T, E: ToString>(mut attempt: impl FnMut() -> Result<T, E>) -> Result<T, String> {
    let started = Instant::now();
    loop {
        match attempt() {
            Err(_) if started.elapsed() < TIMEOUT => thread::sleep(RETRY_PAUSE),
            outcome => return outcome.map_err(|error| error.to_string()),
        }
    }
}
