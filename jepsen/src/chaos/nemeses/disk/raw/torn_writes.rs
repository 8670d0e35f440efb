//! `torn-writes`: cuts the power of servers during a flush. Each sector in a disk's cache is kept or lost at random.

use std::{thread, time::Duration};

use rand::RngExt as _;

use super::{
    super::wait_until,
    NemesisKind, Role, Round, canary, drop_page_cache, failed, own_random,
    steps::{self, kind},
};
use crate::cluster::ClusterError;

pub(super) const KIND: NemesisKind =
    kind!("torn-writes", round, needs_hosts: true, "cuts the power of one server or all, and tears their last writes");

/// After the first disk has stopped in a flush, the others get this long to reach one.
const GRACE: Duration = Duration::from_millis(100);

fn round(round: &mut Round<'_>) -> Result<(), ClusterError> {
    // Mostly all, because a surviving replica would hide a write that was acknowledged before its flush.
    let one = steps::any(round, Role::Sds);
    let victims = if round.random.random_ratio(2, 3) { round.cluster.processes_of(Role::Sds) } else { vec![one] };
    let canary = canary(round)?;
    let mut random = own_random(round);
    let mut disks = round.cluster.raw_disks();
    disks.retain(|(server, _)| victims.contains(server));
    canary.write(round.cluster)?;

    steps::restarting(round, &victims, |round| {
        disks.iter().for_each(|(_, disk)| disk.drive.hold_next_flush());
        let is_held = || Ok(disks.iter().any(|(_, disk)| disk.drive.is_holding()));
        let held = wait_until("a disk is flushed", Duration::from_millis(1), is_held);
        thread::sleep(GRACE);
        // A process cannot exit while its flush is held, so the servers are paused first and killed last.
        let paused = victims.iter().try_for_each(|victim| round.cluster.pause(*victim));
        let torn: Result<Vec<_>, _> = disks.iter().map(|(_, disk)| disk.drive.power_off(&mut random)).collect();
        let (lost, kept): (Vec<_>, Vec<_>) = torn.map_err(failed("cut the power"))?.into_iter().unzip();
        held.and(paused)?;
        victims.iter().try_for_each(|victim| round.cluster.kill(*victim))?;
        let [lost, kept] = [lost, kept].map(|counts| counts.iter().sum::<usize>());
        round
            .journal
            .note(format!("cut the power of {}: {lost} sectors are lost, {kept} kept", steps::names(&victims)));
        disks.iter().try_for_each(|(_, disk)| drop_page_cache(disk))?;
        steps::hold_ms(round, 0..3_000);
        disks.iter().for_each(|(_, disk)| disk.drive.power_on());
        victims.iter().try_for_each(|victim| steps::start(round, *victim))
    })?;
    canary.verify(round.cluster)
}
