//! Named network partitions, each with the behaviour that the product must show under the `registers` workload.

use std::time::{Duration, Instant};

use super::{
    NemesisKind, Round,
    outages::network,
    steps::{self, FIRST_CLIENT, kind, server},
};
use crate::{
    chaos::workloads::registers::{self, Registers},
    cluster::{
        Cluster, ClusterError, Process, Role, default_ports,
        links::{Direction, NetworkFault, Peers, Side},
    },
    network::PacketAction,
};

/// All scenarios.
pub const KINDS: &[NemesisKind] = &[
    kind!("raft-links", |round| raft_links(round, PacketAction::Dropped), needs_hosts: true,
        "the leader loses only its Raft links: a new leader is elected, no server goes down, and IO continues"),
    kind!("raft-rejected", |round| raft_links(round, PacketAction::Refused), needs_hosts: true,
        "a firewall rejects the leader's Raft links: a new leader is elected, no server goes down, and IO continues"),
    kind!("one-way", one_way, needs_hosts: true, "one server receives nothing from another: IO continues"),
    kind!("one-way-machines", one_way_machines, needs_hosts: true,
        "a machine with an MDM and a server receives nothing from the leader and its server: IO continues"),
    kind!("data-rejected", data_rejected, needs_hosts: true,
        "a firewall rejects the data port between two servers: one of them is kept down, and IO continues"),
    kind!("client-reaches-one", client_reaches_one, needs_hosts: true,
        "a client reaches one server: IO continues where that server has a replica, and status names the client"),
    kind!("server-without-mdms", server_without_mdms, needs_hosts: true,
        "a server is partitioned from the MDMs only: it is declared down, and IO continues"),
    kind!("minority", minority, needs_hosts: true,
        "the leader and a server are partitioned from the rest: the majority elects a leader and serves IO"),
    kind!("client-in-minority", client_in_minority, needs_hosts: true,
        "a client is partitioned with the leader and a server: its IO stalls without an error, and then resumes"),
];

/// Longer than the heartbeat timeout (3 s) plus a new leader's grace period, so that every consequence of a broken link
/// has begun by then.
const LONG: Duration = Duration::from_secs(12);
const SHORT: Duration = Duration::from_secs(6);
/// Timeout for an expected state to be reached. Generous, so that a slow machine does not fail a scenario.
const STATE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

fn raft_links(round: &mut Round<'_>, action: PacketAction) -> Result<(), ClusterError> {
    let old = steps::leader(round.cluster)?;
    let fault = NetworkFault { port: Some(default_ports::RAFT), action, ..NetworkFault::from(Peers::Every(Role::Mdm)) };
    let since = partition(round, &[old], fault)?;
    expect_new_leader(round, old);
    expect_servers_active(round, LONG);
    finish(round, since, Some(1))
}

fn one_way(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let fault = NetworkFault { direction: Direction::In, ..NetworkFault::from(Peers::One(server(1))) };
    let since = partition(round, &[server(0)], fault)?;
    round.hold(SHORT);
    finish(round, since, Some(1))
}

fn one_way_machines(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let leader_index = steps::leader(round.cluster)?.index;
    let receiver = (leader_index + 1) % 3;
    let fault = NetworkFault { direction: Direction::In, ..NetworkFault::from(Peers::Machine(leader_index)) };
    let since = partition(round, &[Process { role: Role::Mdm, index: receiver }, server(receiver)], fault)?;
    round.hold(LONG);
    finish(round, since, Some(1))
}

fn data_rejected(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let port = Some(default_ports::DATA);
    let action = PacketAction::Refused;
    let fault = NetworkFault { port, action, ..NetworkFault::from(Peers::One(server(2))) };
    let since = partition(round, &[server(1)], fault)?;
    let is_one_end = |down: Vec<String>| down == ["sds2"] || down == ["sds3"];
    expect_eventually(round, "one of the two is down", |cluster| cluster.down_servers().is_ok_and(is_one_end));
    round.hold(SHORT);
    // Two stalls: until the leader has heard both sides, then until the leases of the server have run out.
    finish(round, since, Some(2))
}

fn client_reaches_one(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let held = round.cluster.chunks_of(registers::NAME, server(2))?;
    partition(round, &[FIRST_CLIENT], NetworkFault::from(Peers::AllBut(server(2))))?;
    expect_eventually(round, "status names the client", |cluster| {
        cluster.health().is_err_and(|error| error.to_string().contains(&FIRST_CLIENT.to_string()))
    });
    // Use a separate reader: all clients may by now be stuck on blocks that are unreachable.
    match workload(round)?.read_chunks(&held, round.options.parameters.stall_limit) {
        Ok(()) => round.expect(true, "the blocks of the reachable server can be read"),
        Err(why) => round.expect(false, format!("the blocks of the reachable server cannot be read: {why}")),
    }
    network::heal(round)
}

fn server_without_mdms(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let since = partition(round, &[server(0)], NetworkFault::from(Peers::Every(Role::Mdm)))?;
    expect_eventually(round, "the server is down", |cluster| cluster.down_servers().is_ok_and(|down| down == ["sds1"]));
    round.hold(SHORT);
    finish(round, since, Some(1))
}

fn minority(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let since = isolate_leader_with(round, 0b010, 0)?;
    expect_eventually(round, "the server is down", |cluster| cluster.down_servers().is_ok_and(|down| down == ["sds2"]));
    round.hold(SHORT);
    // Two stalls: the leader election, then the new leader's grace period before it declares the server down.
    finish(round, since, Some(2))
}

fn client_in_minority(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let since = isolate_leader_with(round, 0b001, 0b1)?;
    round.hold(LONG);
    finish(round, since, None)
}

fn isolate_leader_with(round: &mut Round<'_>, servers: u8, clients: u8) -> Result<Instant, ClusterError> {
    let old = steps::leader(round.cluster)?;
    let side = Side { mdms: 1 << old.index, servers, clients };
    let since = partition(round, &round.cluster.processes(), NetworkFault::from(Peers::Across(side)))?;
    expect_new_leader(round, old);
    Ok(since)
}

/// Breaks the links of `victims`, and returns when that began.
fn partition(round: &Round<'_>, victims: &[Process], fault: NetworkFault) -> Result<Instant, ClusterError> {
    let names: Vec<_> = victims.iter().map(ToString::to_string).collect();
    round.journal.note(fault.describe(&names.join("+")));
    let since = Instant::now();
    round.cluster.set_broken(&fault.links(victims, &round.cluster.processes())).map(|()| since)
}

/// Expects that no IO has failed, or has exceeded the stall limit times the number of `failovers`. Heals the network.
fn finish(round: &mut Round<'_>, since: Instant, failovers: Option<u32>) -> Result<(), ClusterError> {
    expect_io(round, since, failovers.map(|count| round.options.parameters.stall_limit * count))?;
    network::heal(round)
}

/// Expects that no IO of `registers` has failed since then, or has exceeded the limit.
pub(super) fn expect_io(round: &mut Round<'_>, since: Instant, limit: Option<Duration>) -> Result<(), ClusterError> {
    let stall = workload(round)?.recorder.stall_since(since);
    let errors = stall.errors.first().map(|why| format!("{} IOs failed: {why}", stall.errors.len()));
    round.expect(errors.is_none(), errors.as_deref().unwrap_or("no IO error"));
    if let Some(limit) = limit {
        let text = format!("the longest IO took {} ms (limit {} ms)", stall.longest.as_millis(), limit.as_millis());
        round.expect(stall.longest <= limit, text);
    }
    Ok(())
}

fn expect_new_leader(round: &mut Round<'_>, old: Process) {
    expect_eventually(round, "another MDM is the leader", |cluster| cluster.leader().is_ok_and(|leader| leader != old));
}

fn expect_eventually(round: &mut Round<'_>, what: &str, condition: impl Fn(&Cluster) -> bool) {
    let started = Instant::now();
    while !condition(round.cluster) {
        if started.elapsed() > STATE_TIMEOUT || (round.stop)() {
            return round.expect(false, format!("still not true after {} s: {what}", started.elapsed().as_secs()));
        }
        round.hold(POLL_INTERVAL);
    }
    round.expect(true, format!("{what} after {} ms", started.elapsed().as_millis()));
}

/// Keeps waiting after a failure, because the consequences are informative.
fn expect_servers_active(round: &mut Round<'_>, time: Duration) {
    let started = Instant::now();
    let mut are_active = true;
    while are_active && started.elapsed() < time && !(round.stop)() {
        // Twice, because a single query can fail during an election.
        are_active = (0..2).any(|_| round.cluster.down_servers().is_ok_and(|down| down.is_empty()));
        round.hold(POLL_INTERVAL);
    }
    round.expect(are_active, format!("all servers stay active for {} s", time.as_secs()));
    round.hold(time.saturating_sub(started.elapsed()));
}

fn workload<'a>(round: &Round<'a>) -> Result<&'a Registers, ClusterError> {
    Ok(round
        .context
        .registers
        .get()
        .ok_or_else(|| ClusterError::Unexpected("it needs the workload registers".into()))?)
}
