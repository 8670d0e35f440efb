//! `lost-disks`: m servers lose all their files. The pool must heal without them; they then return with new devices.

use std::{fs, io};

use super::{archive, run, scheme, servers_down, wait_for_survival};
use crate::{
    chaos::nemeses::{
        Round,
        disk::device_file,
        steps::{self, RESET_DELAYS, SHORTEN_DELAYS, STEP_TIMEOUT},
    },
    cluster::{ClusterError, Process, failed},
};

pub(super) fn round(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let (victims, names) = servers_down::victims(round)?;
    let parity = scheme(round)?.parity;
    run(round, SHORTEN_DELAYS)?;
    victims.iter().try_for_each(|victim| steps::kill(round, *victim))?;
    round.journal.note(format!("delete the devices and data directories of {names}"));
    victims.iter().try_for_each(|victim| erase(round, *victim))?;

    victims.iter().try_for_each(|victim| steps::wait_until_rebuilt(round, *victim))?;
    let when = format!("after the shards of {names} were rebuilt");
    wait_for_survival(round, &when, |failures| failures == parity)?;
    archive::verify(round, &when)?;

    for victim in &victims {
        remove_devices(round, *victim)?;
        steps::start(round, *victim)?;
    }
    victims.iter().try_for_each(|victim| steps::wait_until_used(round, *victim))?;
    // The next nemesis may need a device with data, or PGs that keep their epochs.
    run(round, "pool rebalance default --wait --timeout 2m")?;
    run(round, RESET_DELAYS)
}

/// Where the files are links to the server's own file system, the next disk nemesis replaces that.
fn erase(round: &Round<'_>, server: Process) -> Result<(), ClusterError> {
    let device = device_file::path(round.cluster, server)?;
    let erase = || -> io::Result<()> {
        fs::remove_file(&device)?;
        fs::remove_file(device.with_extension("journal"))?;
        fs::remove_dir_all(round.cluster.process_dir(server).join("data"))
    };
    erase().map_err(failed(format!("delete the files of {server}")))
}

fn remove_devices(round: &Round<'_>, server: Process) -> Result<(), ClusterError> {
    round.journal.note(format!("remove the lost device of {server}"));
    round.cluster.wait_while_running(STEP_TIMEOUT, || {
        let devices = round.cluster.rows("device list -o json --timeout 5s --sds", &[&server.to_string()])?;
        let mut ids = devices.iter().map(|device| device["id"].to_string());
        ids.try_for_each(|id| round.cluster.expect("device remove --yes", &[&id]).map(drop))
    })
}
