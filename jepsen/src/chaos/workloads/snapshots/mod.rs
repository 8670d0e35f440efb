//! The snapshot workload: chains of dependent writes run across two volumes and all SDCs, while group snapshots are
//! taken, read and deleted.
//!
//! Each new snapshot is checked for crash consistency (`crash_consistency`). It is read again before its deletion
//! and must be unchanged, although neighbouring snapshots have been deleted and merged. A failed command must create
//! either all snapshots of the group or none.

mod chain;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, Scope, ScopedJoinHandle},
    time::{Duration, Instant},
};

use super::{
    Checked, Context, Workload, WorkloadKind,
    support::{Phase, REPLY_TIMEOUT as TIMEOUT, Threaded},
};
use crate::{
    checker::crash_consistency,
    history::Content,
    nbd::{Address, NbdClient},
    stamp::{self, BLOCK_BYTES},
};
use chain::{CELLS, Cell, Chain, VOLUME_BYTES};

/// The workload.
pub const KIND: WorkloadKind = WorkloadKind {
    name: "snapshots",
    description: "group snapshots under dependent writes are consistent, and never change",
    unavailable: || None,
    start: |context| start(context, Method::Group),
};

/// The workload with a planted bug, which its checker must find.
pub const PLANTED_BUG: WorkloadKind = WorkloadKind { start: |context| start(context, Method::OneByOne), ..KIND };

const VOLUMES: [&str; 2] = ["snapshots-a", "snapshots-b"];
const CHAINS: u64 = 3;
/// The number of snapshot groups that the snapshot test workload keeps at a time.
const RETAINED_GROUPS: usize = 4;
/// This many further groups stay until the end of the run.
const KEPT_GROUPS: usize = 4;
/// The maximum number of old snapshot groups that the test workload may be deleting, besides those it keeps.
const RETIRING: usize = 8;
/// Ends the retries on a cluster that did not recover, which the run reports itself.
const ABORTED: &str = "the workload was aborted";
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// How the snapshot consistency test takes the snapshots of its two volumes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Method {
    /// Snapshot both test volumes atomically, with one command.
    Group,
    /// A planted bug: the snapshots are taken one after the other with writes in between, but checked as a group.
    OneByOne,
}

fn start(context: &Context, method: Method) -> Result<Box<dyn Workload>, String> {
    let servers = context.access.nbd_servers();
    let chains = (0..CHAINS).map(Chain::new).collect();
    let snapshotter = Snapshotter { context: context.clone(), phase: Arc::default(), servers, chains, method };
    for volume in VOLUMES {
        snapshotter.pflex(&format!("volume create {volume} --size {VOLUME_BYTES} --pool default"))?;
        for nth in 1..=snapshotter.servers.len() {
            snapshotter.pflex(&format!("volume map {volume} sdc{nth}"))?;
        }
    }
    Ok(Box::new(Threaded { phase: Arc::clone(&snapshotter.phase), thread: thread::spawn(move || snapshotter.run()) }))
}

/// The snapshots of both volumes, and the values first read from them, against which later reads are compared.
struct Group {
    names: [String; 2],
    cells: Vec<Vec<u64>>,
}

struct Snapshotter {
    context: Context,
    phase: Arc<Phase>,
    servers: Vec<Address>,
    chains: Vec<Chain>,
    method: Method,
}

impl Snapshotter {
    fn run(&self) -> Checked {
        let mut report = Checked::default();
        let done = AtomicBool::new(false);
        thread::scope(|scope| {
            for chain in &self.chains {
                scope.spawn(|| chain.write_until(&done, &self.servers, self.context.seed));
            }
            let outcome = self.take_until_stopped(scope, &mut report.operations);
            report.violations.extend(outcome.err().filter(|why| !why.ends_with(ABORTED)));
            done.store(true, Ordering::SeqCst);
        });
        report
    }

    /// Takes, checks and deletes snapshots until stopped. Returns at the first violation, keeping the snapshot for
    /// inspection.
    fn take_until_stopped<'s>(&'s self, scope: &'s Scope<'s, '_>, verified: &mut u64) -> Result<(), String> {
        let mut retained = Vec::new();
        let mut retiring = Vec::new();
        // The cold data: groups that were taken during a fault.
        let mut kept = Vec::new();
        let mut last_fault = None;
        let joined = |thread: ScopedJoinHandle<'s, Result<(), String>>| {
            thread.join().expect("deleting a snapshot does not panic")
        };
        for round in 0_usize.. {
            if let Some(group) = self.take(VOLUMES.map(|volume| format!("{volume}@s{round}")))? {
                *verified += 1;
                let fault = self.context.faults.current();
                if fault > last_fault && kept.len() < KEPT_GROUPS {
                    last_fault = fault;
                    kept.push(group);
                } else {
                    retained.push(group);
                }
            }
            if !self.phase.is_running() {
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
        retained.iter().chain(&kept).try_for_each(|group| self.is_unchanged(group))
    }

    fn take(&self, names: [String; 2]) -> Result<Option<Group>, String> {
        let both = names.join(" ");
        let before: Vec<u64> = self.chains.iter().map(Chain::acknowledged).collect();
        self.context.journal.note(format!("snapshot {both}: the writers have reached writes {before:?}"));
        let answer = match self.method {
            Method::Group => self.pflex(&format!("snapshot create {both}")),
            Method::OneByOne => self.take_one_by_one(&names),
        };
        if let Err(why) = answer {
            self.context.journal.note(format!("snapshot {both}: {why}"));
            let all = self.retry(|| self.pflex("snapshot list -o name"))?;
            match names.iter().filter(|name| all.lines().any(|line| line == *name)).count() {
                0 => return Ok(None),
                1 => return Err(format!("only one snapshot of the group {both} exists")),
                _both => {}
            }
        }
        let after: Vec<u64> = self.chains.iter().map(Chain::issued).collect();
        for name in &names {
            self.retry(|| self.pflex(&format!("volume map {name} sdc1 --access ro")))?;
        }
        let cells = self.read(&names)?;
        for (chain, cells) in cells.iter().enumerate() {
            let allowed = before[chain]..=after[chain];
            crash_consistency::check(cells, &allowed)
                .map_err(|broken| format!("{both}, chain {chain}: {broken}; it has {cells:?}"))?;
        }
        Ok(Some(Group { names, cells }))
    }

    fn take_one_by_one(&self, [first, second]: &[String; 2]) -> Result<String, String> {
        self.pflex(&format!("snapshot create {first}"))?;
        let goal = self.chains[0].issued() + CELLS;
        self.retry(|| (self.chains[0].acknowledged() >= goal).then_some(()).ok_or("the write chain is stalled"))?;
        self.pflex(&format!("snapshot create {second}"))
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
            let name = &names[volume];
            let mut data = [0; BLOCK_BYTES];
            let outcome = self.retry(|| {
                let open = || NbdClient::open(self.servers[0].clone(), name, TIMEOUT);
                let mut disk = disks[volume].take().map_or_else(open, Ok)?;
                disk.read(offset, &mut data).map(|()| disks[volume] = Some(disk))
            });
            match outcome.map(|()| stamp::read(self.context.seed, block, &data)) {
                Ok(Content::Whole(value)) => Ok(value.0),
                Ok(Content::Broken(what)) | Err(what) => Err(format!("{name} at {offset}: {what}")),
            }
        };
        self.chains.iter().map(|chain| (0..CELLS).map(|cell| read(chain.cell(cell))).collect()).collect()
    }

    /// Unmaps and deletes a snapshot group. Any command may fail under faults, so the snapshot list decides success.
    fn delete(&self, Group { names, .. }: &Group) -> Result<(), String> {
        self.retry(|| {
            thread::scope(|scope| {
                for name in names {
                    scope.spawn(move || self.pflex(&format!("volume unmap {name} sdc1 --yes")));
                }
            });
            let Err(why) = self.pflex(&format!("snapshot delete --yes {}", names.join(" "))) else { return Ok(()) };
            if self.pflex("snapshot list -o name")?.lines().any(|line| line == names[0]) { Err(why) } else { Ok(()) }
        })
    }

    fn pflex(&self, words: &str) -> Result<String, String> {
        let _open = self.context.gate.enter();
        self.context.access.run(words)
    }

    /// Retries `attempt` until it succeeds or `TIMEOUT` has passed.
    fn retry<T, E: ToString>(&self, mut attempt: impl FnMut() -> Result<T, E>) -> Result<T, String> {
        let started = Instant::now();
        loop {
            match attempt() {
                Err(_) if self.phase.is_aborted() => return Err(ABORTED.to_owned()),
                Err(_) if started.elapsed() < TIMEOUT => thread::sleep(RETRY_PAUSE),
                outcome => return outcome.map_err(|error| error.to_string()),
            }
        }
    }
}
