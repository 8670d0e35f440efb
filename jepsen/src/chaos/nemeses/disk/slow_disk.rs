//! `slow-disk`: delays the writes and syncs of a process by freezing its file system. Reads are not delayed. The
//! cluster must recover by itself.

use std::{
    cell::RefCell,
    ops::Range,
    rc::Rc,
    time::{Duration, Instant},
};

use rand::RngExt as _;

use super::{
    super::{Nemesis, NemesisKind, Round, steps},
    disks::Disks,
    file_system::FileSystem,
    victims::Victims,
};
use crate::cluster::ClusterError;

pub(super) const KIND: NemesisKind = NemesisKind {
    name: "slow-disk",
    description: "stalls the disk writes of an MDM or a server, for up to 8 s",
    needs_hosts: false,
    unavailable: FileSystem::unavailable,
    create: |cluster| Ok(Box::new(SlowDisk { disks: Disks::shared(cluster)?, rounds: 0 })),
};

const ORDER: [Victims; 4] = [Victims::LeaderAndServer, Victims::Follower, Victims::Server, Victims::Leader];
/// How long a round keeps starting new stalls.
const ROUND: Duration = Duration::from_secs(4);
const SHORT_STALL_MS: Range<u64> = 100..900;
/// Longer than the 5 s after which a device is declared down.
const LONG_STALL_MS: Range<u64> = 6_000..8_000;
const BETWEEN_STALLS_MS: Range<u64> = 10..100;

struct SlowDisk {
    disks: Rc<RefCell<Disks>>,
    rounds: usize,
}

impl Nemesis for SlowDisk {
    fn round(&mut self, round: &mut Round<'_>) -> Result<(), ClusterError> {
        let mut disks = self.disks.borrow_mut();
        disks.update(round.cluster)?;
        let victims = ORDER[self.rounds % ORDER.len()].choose(round)?;
        self.rounds += 1;

        let stall_ms = if round.random.random() { LONG_STALL_MS } else { SHORT_STALL_MS };
        // Drawn once, because the number of stalls depends on timing and must not affect the seed's later choices.
        let [stall, between] = [stall_ms, BETWEEN_STALLS_MS].map(|ms| round.random.random_range(ms));
        round.journal.note(format!("stall the disk of {} for {stall} ms at a time", steps::names(&victims)));
        let started = Instant::now();
        while started.elapsed() < ROUND && !(round.stop)() {
            let frozen = victims.iter().map(|victim| disks.of(*victim).freeze()).collect::<Result<Vec<_>, _>>()?;
            round.hold(Duration::from_millis(stall));
            drop(frozen);
            round.hold(Duration::from_millis(between));
        }
        Ok(())
    }
}
