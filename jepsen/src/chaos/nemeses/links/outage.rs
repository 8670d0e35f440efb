//! Kills all MDMs for longer than a token lives, under generated faults of links (safety rule S41).
//!
//! Rounds alternate. In one, IO must continue once the links are repaired. In the next, a client is first cut off with
//! some servers and unmapped, and must never write after that command has returned.

use std::{
    sync::{Arc, Mutex, PoisonError},
    thread,
    time::{Duration, Instant},
};

use pflex_testing::links::{describe, random_faults};
use rand::RngExt as _;

use super::{Application, MAX_WAIT, deal, links};
use crate::{
    chaos::nemeses::{
        Nemesis, NemesisKind, Round, hosts_unavailable,
        outages::network,
        steps::{self, FIRST_CLIENT, STEP_TIMEOUT},
    },
    cluster::{
        Cluster, ClusterError, Role,
        links::{NetworkFault, Peers, Side},
    },
    nbd::NbdClient,
};

pub(in crate::chaos::nemeses) const KIND: NemesisKind = NemesisKind {
    name: "outage",
    description: "kills all MDMs for minutes: IO continues on the grace, but never that of a fenced client",
    needs_hosts: true,
    unavailable: hosts_unavailable,
    create: |_| Ok(Box::new(Outage { rounds: 0 })),
};

/// No token lives this long.
pub(super) const EXPIRED: Duration = Duration::from_secs(70);
/// The servers hear of a new grace with their next heartbeat.
const ANNOUNCED: Duration = Duration::from_secs(5);
/// Some of these have all their replicas on the servers that are cut off.
const CHUNKS: u64 = 16;
const WRITE_INTERVAL: Duration = Duration::from_millis(500);

struct Outage {
    rounds: u32,
}

/// When the newest successful write began. The writers end when this is dropped.
type NewestWrite = Arc<Mutex<Option<Instant>>>;

impl Nemesis for Outage {
    fn round(&mut self, round: &mut Round<'_>) -> Result<(), ClusterError> {
        if self.rounds == 0 {
            enable_grace(round)?;
        }
        self.rounds += 1;
        let name = format!("outage-{}", self.rounds);
        if self.rounds.is_multiple_of(2) { fence(round, &name) } else { outlast(round, &name) }
    }
}

/// The run bootstraps its cluster without TLS, and so without a grace.
pub(super) fn enable_grace(round: &mut Round<'_>) -> Result<(), ClusterError> {
    round.cluster.expect("settings set grace.length_s=4h", &[])?;
    round.hold(ANNOUNCED);
    Ok(())
}

fn outlast(round: &mut Round<'_>, name: &str) -> Result<(), ClusterError> {
    let start = |client| Application::start(round.cluster, name, client);
    let applications: Vec<_> =
        round.cluster.processes_of(Role::Sdc).into_iter().map(start).collect::<Result<_, _>>()?;
    without_mdms(round, |round| {
        let began = Instant::now();
        let marks = Vec::from_iter(applications.iter().map(Application::operations));
        let have_passed = || applications.iter().zip(&marks).all(|(it, mark)| it.has_passed_since(*mark));
        while !have_passed() && began.elapsed() < 4 * MAX_WAIT && !(round.stop)() {
            round.hold(WRITE_INTERVAL);
        }
        let text = format!("all clients are served without the MDMs, within {:.1?}", began.elapsed());
        round.expect(have_passed() || (round.stop)(), text);
    })?;
    applications.iter().find_map(Application::failure).map_or(Ok(()), |why| Err(ClusterError::Unexpected(why)))
}

fn fence(round: &mut Round<'_>, volume: &str) -> Result<(), ClusterError> {
    let newest = start_writers(round.cluster, volume)?;
    let count = round.cluster.processes_of(Role::Sds).len().min(8);
    let servers = round.random.random_range(1..u8::MAX >> (8 - count));
    let side = Side { mdms: 0, servers, clients: 1 };
    network::inject(round, &NetworkFault::from(Peers::Across(side)), None, 0..5_000)?;

    let unmap = format!("volume unmap {volume} {FIRST_CLIENT} --yes --timeout 85s");
    let fenced_at = round.cluster.expect(&unmap, &[]).ok().map(|_| Instant::now());
    if 2 * servers.count_ones() as usize <= count && !(round.stop)() {
        round.expect(fenced_at.is_some(), "the unmap returns, because the leader reaches half of the servers");
    }
    without_mdms(round, |_| ())?;
    let newest = *newest.lock().unwrap_or_else(PoisonError::into_inner);
    let outcome = if fenced_at.is_some() { "returned" } else { "waited for the grace" };
    let text = format!("the unmap {outcome}, and the client wrote nothing after its return");
    round.expect(newest.is_some() && fenced_at.is_none_or(|at| newest < Some(at)), text);
    let delete = format!("volume delete {volume} --yes");
    round.cluster.wait_while_running(STEP_TIMEOUT, || round.cluster.expect(&delete, &[])).map(drop)
}

/// Runs `check` once all tokens have expired, and generated faults have come and gone.
fn without_mdms(round: &mut Round<'_>, check: impl FnOnce(&mut Round<'_>)) -> Result<(), ClusterError> {
    let mdms = round.cluster.processes_of(Role::Mdm);
    mdms.iter().try_for_each(|mdm| steps::kill(round, *mdm))?;
    let began = Instant::now();
    steps::hold_ms(round, 5_000..50_000);
    let (count, machines) = deal(round);
    let faults = random_faults(count, &mut |bound| round.random.random_range(0..bound));
    round.journal.note(format!("break {}", describe(&faults)));
    round.cluster.set_broken(&links(&machines, &faults))?;
    steps::hold_ms(round, 2_000..30_000);
    network::heal(round)?;
    round.hold(EXPIRED.saturating_sub(began.elapsed()));
    check(round);
    mdms.iter().try_for_each(|mdm| steps::start(round, *mdm))
}

/// Each chunk has a connection of its own, so that a blocked write hides no other.
fn start_writers(cluster: &Cluster, volume: &str) -> Result<NewestWrite, ClusterError> {
    cluster.expect(&format!("volume create {volume} --size {CHUNKS}MiB"), &[])?;
    cluster.expect(&format!("volume map {volume} {FIRST_CLIENT} --wait"), &[])?;
    let newest = NewestWrite::default();
    let failed = |error| ClusterError::Unexpected(format!("{volume}: {error}"));
    for chunk in 0..CHUNKS {
        let mut disk =
            NbdClient::open(cluster.nbd_address(FIRST_CLIENT.index), volume, STEP_TIMEOUT).map_err(failed)?;
        let shared = Arc::downgrade(&newest);
        let mut write = move || {
            let began = Instant::now();
            let is_written = disk.write(chunk << 20, &[1; 4_096], true).is_ok();
            let newest = shared.upgrade()?;
            let mut newest = newest.lock().unwrap_or_else(PoisonError::into_inner);
            *newest = newest.max(is_written.then_some(began));
            Some(())
        };
        write();
        thread::spawn(move || {
            while write().is_some() {
                thread::sleep(WRITE_INTERVAL);
            }
        });
    }
    Ok(newest)
}
