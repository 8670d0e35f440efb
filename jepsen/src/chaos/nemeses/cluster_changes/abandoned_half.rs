//! A recovery whose former MDMs run on, cut off with a server and a client that writes. When the halves meet, that half
//! must stop, its writes must not reach the real volume, and a finding must name the volume.

use std::{fs, sync::mpsc, thread, time::Duration};

use rand::RngExt as _;

use super::recover::{Recovery, STOP_TIMEOUT};
use crate::{
    chaos::{
        nemeses::{
            Round,
            outages::network::heal,
            steps::{self, STEP_TIMEOUT},
        },
        workloads::support::{BLOCK, Client, ExtraDaemon, REPLY_TIMEOUT, decode, encode},
    },
    cluster::{ClusterError, Process, Role},
    nbd::{Address, NbdClient},
    network::PacketAction,
};

/// The workloads' clients stay with the real cluster: writes in the other half are lost by design.
const CLIENT: &str = "abandoned-sdc";
const CLIENT_CONFIG: &str = "nbd_socket = \"nbd\"\nnbd_require_tls = false\ndata_threads = 1\n";
/// Enough that some have a replica on the abandoned server.
const CHUNKS: u64 = 32;
const BLOCKS_PER_CHUNK: u64 = (1 << 20) / BLOCK;
/// The values in the first block of a chunk.
const BEFORE: u64 = 1;
const REAL: u64 = 2;
const ABANDONED: u64 = 3;

pub(super) fn round(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let closed_gate = round.gate.close();
    let volume = format!("abandoned-{:x}", round.random.random::<u32>());
    let server = any_used_server(round)?;
    let host = steps::any(round, Role::Mdm);
    let (real, client) = set_up(round, &volume, host)?;
    let abandoned = Disk { address: Address::Unix(client.dir().join("nbd")), ..real.clone() };
    let survivor = steps::follower(round, host);
    let recovery = Recovery::prepare(round, survivor)?;

    let half = [&recovery.former[..], &[server]].concat();
    round.journal.note(format!("cut off the other MDMs, {server} and {CLIENT}"));
    // Only refusals let that half declare most servers down.
    round.cluster.isolate(&half, PacketAction::Refused)?;
    let rebooted = steps::pick(round, &[&half[..], &recovery.former, &[]]);
    rebooted.iter().try_for_each(|process| steps::kill(round, *process))?;
    recovery.restart_survivor(round)?;
    recovery.end(round, Some(server))?;
    for process in rebooted {
        steps::hold_ms(round, 0..2_000);
        steps::start(round, *process)?;
    }
    until_done(round, || (0..CHUNKS).step_by(2).try_for_each(|chunk| real.write(chunk, REAL)))?;
    let has_diverged = abandoned.write_anywhere(ABANDONED);
    round
        .journal
        .note(format!("the abandoned half has acknowledged {}", if has_diverged { "a write" } else { "nothing" }));
    // A coded pool needs more than one server for a write.
    round.expect(has_diverged || round.options.features.erasure.is_some(), "the halves diverge");
    steps::hold_ms(round, 4_000..8_000);

    heal(round)?;
    recovery.expect_former_mdms_to_stop(round);
    expect_findings(round, &recovery, &volume, has_diverged.then(|| server.to_string()));
    let outdated = (0..CHUNKS)
        .step_by(2)
        .filter(|chunk| abandoned.read(*chunk, Duration::from_millis(200)).is_ok_and(|it| it != REAL));
    let outdated = outdated.count();
    round.expect(outdated == 0, format!("{CLIENT} reads no overwritten data: {outdated} chunks"));
    recovery.destroy_former_mdms(round)?;
    client.kill();
    fs::remove_dir_all(client.dir().join("data")).map_err(|error| ClusterError::Unexpected(error.to_string()))?;
    // The volume stays for the final scrub, which compares its replicas.
    for command in [&format!("volume unmap {volume} {CLIENT} --yes"), &format!("sdc remove {CLIENT} --yes")] {
        until_done(round, || round.cluster.expect(command, &[]))?;
    }
    drop(closed_gate);
    recovery.add_mdms(round)?;
    until_done(round, || {
        round.cluster.expect("cluster acknowledge-loss --yes", &[])?;
        round.cluster.health()
    })?;
    let values =
        until_done(round, || (0..CHUNKS).map(|chunk| real.read(chunk, REPLY_TIMEOUT)).collect::<Result<Vec<_>, _>>())?;
    let is_real = values.chunks(2).all(|pair| pair == [REAL, BEFORE]);
    round.expect(is_real, format!("the volume has only the real cluster's writes: {values:?}"));
    Ok(())
}

/// Returns a server with at least half as many PGs as the fullest. An earlier round may have emptied a server, and a
/// half without replicas acknowledges nothing.
fn any_used_server(round: &mut Round<'_>) -> Result<Process, ClusterError> {
    let pgs = until_done(round, || round.cluster.placements())?;
    let count = |server: &Process| pgs.iter().filter(|pg| pg.is_on(*server)).count();
    let mut servers = round.cluster.processes_of(Role::Sds);
    let most = servers.iter().map(count).max().unwrap_or_default();
    servers.retain(|server| 2 * count(server) >= most);
    Ok(steps::pick(round, &servers))
}

/// Fills a new volume, and maps it to the cluster's clients and to one of this nemesis, which runs beside `host`.
fn set_up(round: &Round<'_>, volume: &str, host: Process) -> Result<(Disk, ExtraDaemon), ClusterError> {
    let address = round.cluster.create_volume(volume, CHUNKS << 20)?.swap_remove(0);
    let real = Disk { address, volume: volume.to_owned(), seed: round.options.seed };
    until_done(round, || (0..CHUNKS).try_for_each(|chunk| real.write(chunk, BEFORE)))?;
    round.cluster.expect("sdc add", &[CLIENT])?;
    let beside = Client::new(round.context, CLIENT).on_cluster(round.cluster.access_beside(host));
    let client = ExtraDaemon::start(&beside, Role::Sdc, CLIENT, |_| CLIENT_CONFIG.to_owned());
    let client = client.map_err(ClusterError::Unexpected)?;
    round.cluster.expect("volume map --wait", &[volume, CLIENT])?;
    Ok((real, client))
}

/// Expects `pflex why` to say that the volume was exposed on the client, and on `server` if that acknowledged a write.
fn expect_findings(round: &mut Round<'_>, recovery: &Recovery, volume: &str, server: Option<String>) {
    let is_named = || {
        let why = recovery.run(round.cluster, &format!("why volume {volume}"))?;
        let names = |source: &str| why.lines().any(|line| line.contains("may be missing") && line.contains(source));
        match names(CLIENT) && server.as_deref().is_none_or(names) {
            true => Ok(()),
            false => Err(ClusterError::Unexpected(why)),
        }
    };
    let outcome = round.cluster.wait_for(STOP_TIMEOUT, is_named, round.stop);
    let detail = outcome.as_ref().err().map(|why| format!(": {why}")).unwrap_or_default();
    round.expect(outcome.is_ok(), format!("findings name the volume of the abandoned half{detail}"));
}

fn until_done<T>(round: &Round<'_>, step: impl Fn() -> Result<T, ClusterError>) -> Result<T, ClusterError> {
    round.cluster.wait_while_running(STEP_TIMEOUT, step)
}

/// The first block of each chunk of a volume, through one client.
#[derive(Clone)]
struct Disk {
    address: Address,
    volume: String,
    seed: u64,
}

impl Disk {
    fn write(&self, chunk: u64, value: u64) -> Result<(), ClusterError> {
        let block = chunk * BLOCKS_PER_CHUNK;
        let data = encode(self.seed, block..block + 1, value);
        let nbd = NbdClient::open(self.address.clone(), &self.volume, REPLY_TIMEOUT);
        nbd.and_then(|mut nbd| nbd.write(block * BLOCK, &data, true)).map_err(|error| self.failed(error))
    }

    fn read(&self, chunk: u64, timeout: Duration) -> Result<u64, ClusterError> {
        let block = chunk * BLOCKS_PER_CHUNK;
        let mut data = [0; BLOCK as usize];
        let nbd = NbdClient::open(self.address.clone(), &self.volume, timeout);
        nbd.and_then(|mut nbd| nbd.read(block * BLOCK, &mut data)).map_err(|error| self.failed(error))?;
        Ok(decode(self.seed, block, &data).map_err(|corrupt| self.failed(corrupt))?[0])
    }

    /// Writes to all chunks at once, and returns whether any write is acknowledged. The others stay in flight until the
    /// client ends.
    fn write_anywhere(&self, value: u64) -> bool {
        let (acknowledged, first) = mpsc::channel();
        for chunk in 0..CHUNKS {
            let disk = self.clone();
            let acknowledged = acknowledged.clone();
            thread::spawn(move || disk.write(chunk, value).is_ok() && acknowledged.send(()).is_ok());
        }
        drop(acknowledged);
        first.recv_timeout(STOP_TIMEOUT).is_ok()
    }

    fn failed(&self, why: impl std::fmt::Display) -> ClusterError {
        ClusterError::Unexpected(format!("IO on {}: {why}", self.volume))
    }
}
