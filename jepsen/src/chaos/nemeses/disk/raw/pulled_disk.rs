//! `pulled-disk`: a disk loses its cache and fails all IO, until the cluster reports it as down. Once it answers again,
//! it must return to service without a restart of its server.

use super::{
    super::{super::Nemesis, wait_until},
    NemesisKind, POLL_INTERVAL, Round, TIMEOUT, any_disk, canary, device, drop_page_cache, failed, own_random, steps,
};
use crate::{chaos::nemeses::hosts_unavailable, cluster::ClusterError};

pub(super) const KIND: NemesisKind = NemesisKind {
    name: "pulled-disk",
    description: "pulls a disk out of a running server, and puts it back",
    needs_hosts: true,
    unavailable: hosts_unavailable,
    create: |_| Ok(Box::new(PulledDisk { pids: Vec::new() })),
};

/// A server gives up on a disk that keeps failing, so it is restarted after this many rounds.
const MAX_PULLS: usize = 2;

struct PulledDisk {
    /// The victim's process in each round.
    pids: Vec<Option<u32>>,
}

impl Nemesis for PulledDisk {
    fn round(&mut self, round: &mut Round<'_>) -> Result<(), ClusterError> {
        let (server, disk) = any_disk(round);
        let canary = canary(round)?;
        let mut random = own_random(round);
        let pid = round.cluster.pid(server);
        if self.pids.iter().filter(|earlier| **earlier == pid).count() >= MAX_PULLS {
            steps::restarting(round, &[server], |round| {
                steps::kill(round, server).and_then(|()| steps::start(round, server))
            })?;
            round.cluster.wait_until_healthy(TIMEOUT, round.stop)?;
        }
        self.pids.push(round.cluster.pid(server));

        round.journal.note(format!("pull the disk of {server}"));
        disk.drive.power_off(&mut random).map_err(failed("pull the disk"))?;
        drop_page_cache(&disk)?;
        canary.write(round.cluster)?;
        let is_in_service = |round: &Round<'_>| device(round.cluster, &disk).map(|device| device.in_service);
        wait_until(&format!("the disk of {server} is down"), POLL_INTERVAL, || Ok(!is_in_service(round)?))?;
        round.expect(round.cluster.health().is_err(), "the cluster is not healthy without the disk");
        canary.verify(round.cluster)?;
        steps::hold_ms(round, 0..3_000);

        round.journal.note("put the disk back");
        drop_page_cache(&disk)?;
        disk.drive.power_on();
        wait_until(&format!("the disk of {server} is in service again"), POLL_INTERVAL, || is_in_service(round))?;
        round.cluster.wait_until_healthy(TIMEOUT, round.stop)?;
        canary.verify(round.cluster)
    }
}
