//! `power-cut`: kills processes, and discards everything that they had not synced. The cluster must recover by itself.

use std::{cell::RefCell, rc::Rc, time::Duration};

use rand::RngExt as _;

use super::{
    super::{Nemesis, NemesisKind, Round, steps},
    disks::Disks,
    file_system::FileSystem,
    victims::Victims,
};
use crate::cluster::ClusterError;

pub(super) const KIND: NemesisKind = NemesisKind {
    name: "power-cut",
    description: "kills an MDM, a server or all of them at once, and discards their page cache",
    needs_hosts: false,
    unavailable: FileSystem::unavailable,
    create: |cluster| Ok(Box::new(PowerCut { disks: Disks::shared(cluster)?, rounds: 0 })),
};

/// Every other round cuts all, because a surviving replica would hide a write that was acknowledged before its sync.
const ORDER: [Victims; 6] =
    [Victims::All, Victims::Leader, Victims::All, Victims::Server, Victims::All, Victims::Follower];
const OUTAGE_MS: std::ops::Range<u64> = 0..3_000;

struct PowerCut {
    disks: Rc<RefCell<Disks>>,
    rounds: usize,
}

impl Nemesis for PowerCut {
    fn round(&mut self, round: &mut Round<'_>) -> Result<(), ClusterError> {
        let mut disks = self.disks.borrow_mut();
        disks.update(round.cluster)?;
        let victims = ORDER[self.rounds % ORDER.len()].choose(round)?;
        self.rounds += 1;

        round.journal.note(format!("cut the power of {}", steps::names(&victims)));
        // Pausing stops all victims at the same moment. They are dead before their disks fail, as in a real power cut.
        victims.iter().try_for_each(|victim| round.cluster.pause(*victim))?;
        victims.iter().try_for_each(|victim| round.cluster.kill(*victim))?;
        victims.iter().try_for_each(|victim| disks.of(*victim).power_off())?;
        let outage = Duration::from_millis(round.random.random_range(OUTAGE_MS));
        round.hold(outage);

        round.journal.note("restore the power");
        victims.iter().try_for_each(|victim| disks.of(*victim).power_on())?;
        victims.iter().try_for_each(|victim| round.cluster.start_one(*victim))
    }
}
