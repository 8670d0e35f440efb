//! `full-disk`: fills the file system of an MDM or a server, and frees it again.
//!
//! First the MDM's reserve is left alone: the MDM must keep running, and `pflex status` must report it. Then the filler
//! takes every byte. If a write to its store fails then, an MDM exits and a server takes its device out of service, and
//! the operator has to restart them. The nemesis does so, but only if the log gives the lack of space as the cause.

use std::{
    cell::RefCell,
    fs::{self, File},
    io::{Read as _, Seek as _, SeekFrom},
    rc::Rc,
    time::Duration,
};

use rand::RngExt as _;
use serde_json::Value;

use super::{
    super::{Nemesis, NemesisKind, Round},
    disks::Disks,
    failed,
    file_system::FileSystem,
    victims::{Victims, names},
    wait_until,
};
use crate::{
    chaos::liveness::query,
    cluster::{Cluster, ClusterError, Process, Role},
};

pub(super) const KIND: NemesisKind = NemesisKind {
    name: "full-disk",
    description: "fills the file system of an MDM or a server",
    needs_hosts: false,
    unavailable: FileSystem::unavailable,
    create: |cluster| Ok(Box::new(FullDisk { disks: Disks::shared(cluster)?, rounds: 0 })),
};

const ORDER: [Victims; 4] = [Victims::LeaderAndServer, Victims::Follower, Victims::Server, Victims::Leader];
/// The free space at which an MDM must report a full disk, and which lasts until it has released its reserve.
const NEARLY_FULL_BYTES: u64 = 8 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the file system stays completely full, in poll intervals. Each takes the space that was freed meanwhile.
const FULL_POLLS: std::ops::Range<u32> = 8..20;

struct FullDisk {
    disks: Rc<RefCell<Disks>>,
    rounds: usize,
}

impl Nemesis for FullDisk {
    fn round(&mut self, round: &mut Round<'_>) -> Result<(), ClusterError> {
        let mut disks = self.disks.borrow_mut();
        disks.update(round.cluster)?;
        let victims = ORDER[self.rounds % ORDER.len()].choose(round)?;
        self.rounds += 1;
        let log_length = |victim: &Process| fs::metadata(round.cluster.log_file(*victim)).map_or(0, |log| log.len());
        let mut to_watch: Vec<_> = victims.iter().map(|victim| (*victim, log_length(victim))).collect();

        for mdm in victims.iter().filter(|victim| victim.role == Role::Mdm) {
            round.journal.note(format!("fill the disk of {mdm}, except for its reserve"));
            disks.of(*mdm).fill(NEARLY_FULL_BYTES)?;
            wait_until(&format!("`pflex status` reports the full disk of {mdm}"), POLL_INTERVAL, || {
                round.cluster.pid(*mdm).ok_or_else(|| failed(mdm.to_string())("exited although it had its reserve"))?;
                Ok((round.stop)() || query(round.cluster, "status").is_ok_and(|status| reports_full_mdm(&status)))
            })?;
        }
        round.journal.note(format!("fill the disk of {} completely", names(&victims)));
        for _ in 0..round.random.random_range(FULL_POLLS) {
            victims.iter().try_for_each(|victim| disks.of(*victim).fill(0))?;
            round.hold(POLL_INTERVAL);
        }
        round.journal.note("free the space");
        victims.iter().try_for_each(|victim| disks.of(*victim).free())?;

        // A failure may show only after the space is back, so the victims are watched until the cluster is healthy.
        let mut health = Ok(());
        let healed = wait_until("the cluster is healthy after the space was freed", POLL_INTERVAL, || {
            health = round.cluster.health();
            let is_due = |(victim, from): &mut (Process, u64)| needs_restart(round.cluster, *victim, *from);
            let due: Vec<_> = to_watch.extract_if(.., is_due).collect();
            due.iter().try_for_each(|(victim, _)| restart(round, *victim))?;
            let has_crashed = victims.iter().any(|victim| round.cluster.pid(*victim).is_none());
            // The caller reports a crash.
            Ok(due.is_empty() && (health.is_ok() || has_crashed))
        });
        healed.map_err(|error| match health {
            Ok(()) => error,
            Err(status) => failed(error.to_string())(status),
        })
    }
}

fn reports_full_mdm(status: &Value) -> bool {
    let mut reasons = status["reasons"].as_array().into_iter().flatten();
    reasons.any(|reason| reason["why"].as_str().is_some_and(|why| why.contains("its store is full")))
}

/// Whether a process has stopped serving, and has logged a lack of space after offset `log_from` of its log.
fn needs_restart(cluster: &Cluster, process: Process, log_from: u64) -> bool {
    let mut log = Vec::new();
    let read = File::open(cluster.log_file(process))
        .and_then(|mut file| file.seek(SeekFrom::Start(log_from)).and_then(|_| file.read_to_end(&mut log)));
    if read.is_err() || !String::from_utf8_lossy(&log).contains("No space left") {
        return false;
    }
    let is_down = |device: &Value| device["sds"] == process.to_string() && device["in_service"] == false;
    cluster.pid(process).is_none()
        || query::<Vec<Value>>(cluster, "device list").is_ok_and(|devices| devices.iter().any(is_down))
}

fn restart(round: &mut Round<'_>, process: Process) -> Result<(), ClusterError> {
    round.journal.note(format!("restart {process}, whose store ran out of space"));
    match round.cluster.kill(process) {
        Ok(()) | Err(ClusterError::NotRunning(_)) => round.cluster.start_one(process),
        Err(error) => Err(error),
    }
}
