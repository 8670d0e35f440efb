//! `full-disk`: fills the file system of an MDM or a server, and frees it again.
//!
//! First the MDM's reserve is left alone: the MDM must keep running, and `pflex status` must report it. Then the filler
//! takes every byte. If a write to its store fails then, an MDM exits and a server takes its device out of service, and
//! the operator has to restart them. The nemesis does so, but only if they give the lack of space as the cause.

use std::{
    cell::RefCell,
    fs,
    rc::Rc,
    thread,
    time::{Duration, Instant},
};

use rand::RngExt as _;
use serde_json::Value;

use super::{
    super::{Nemesis, NemesisKind, Round, steps},
    TIMEOUT,
    disks::Disks,
    failed,
    file_system::FileSystem,
    victims::Victims,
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
/// How the product quotes ENOSPC when a store fails.
const NO_SPACE: &str = "No space left";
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

        for mdm in victims.iter().filter(|victim| victim.role == Role::Mdm) {
            round.journal.note(format!("fill the disk of {mdm}, except for its reserve"));
            disks.of(*mdm).fill(NEARLY_FULL_BYTES)?;
            wait_until(&format!("`pflex status` reports the full disk of {mdm}"), POLL_INTERVAL, || {
                round.cluster.pid(*mdm).ok_or_else(|| failed(mdm.to_string())("exited although it had its reserve"))?;
                Ok((round.stop)() || query(round.cluster, "status").is_ok_and(|status| reports_full_mdm(&status)))
            })?;
        }
        round.journal.note(format!("fill the disk of {} completely", steps::names(&victims)));
        for _ in 0..round.random.random_range(FULL_POLLS) {
            victims.iter().try_for_each(|victim| disks.of(*victim).fill(0))?;
            round.hold(POLL_INTERVAL);
        }
        round.journal.note("free the space");
        victims.iter().try_for_each(|victim| disks.of(*victim).free())?;

        restart_failed(round, &victims)
    }
}

/// Restarts the victims whose store ran out of space. That may show late, so it watches until the cluster is healthy.
fn restart_failed(round: &mut Round<'_>, victims: &[Process]) -> Result<(), ClusterError> {
    let started = Instant::now();
    loop {
        let health = round.cluster.health();
        let has_exited = victims.iter().any(|victim| round.cluster.pid(*victim).is_none());
        let due: Vec<_> = victims.iter().filter(|victim| needs_restart(round.cluster, **victim)).collect();
        for victim in &due {
            round.journal.note(format!("restart {victim}, whose store ran out of space"));
            if victim.role == Role::Sds {
                round.cluster.kill(**victim)?;
            }
            round.cluster.start_one(**victim)?;
        }
        // The caller reports an exit that has another cause.
        if (round.stop)() || (due.is_empty() && (health.is_ok() || has_exited)) {
            return Ok(());
        }
        if started.elapsed() > TIMEOUT {
            return health.and(Err(failed("restart the victims")("their stores keep failing")));
        }
        thread::sleep(POLL_INTERVAL);
    }
}

fn reports_full_mdm(status: &Value) -> bool {
    let mut reasons = status["reasons"].as_array().into_iter().flatten();
    reasons.any(|reason| reason["why"].as_str().is_some_and(|why| why.contains("its store is full")))
}

/// Whether a lack of space has stopped an MDM, or has taken a server's device out of service.
fn needs_restart(cluster: &Cluster, process: Process) -> bool {
    if process.role == Role::Mdm {
        let log = || fs::read_to_string(cluster.log_file(process)).unwrap_or_default();
        return cluster.pid(process).is_none() && log().lines().last().is_some_and(|line| line.contains(NO_SPACE));
    }
    // The server itself knows of the failure before the MDMs do.
    let devices: Vec<Value> = query(cluster, &format!("device stats --sds {process}")).unwrap_or_default();
    devices.iter().any(|device| device["why"].as_str().is_some_and(|why| why.contains(NO_SPACE)))
}
