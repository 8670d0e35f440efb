//! Simulates half-working networks (safety rule S40): the real probe schedules, planner and replication core, judged by
//! the oracle of `pflex_testing::links`.
//!
//! Raft and the relay are modelled: a leader has a majority over working links, and a process reaches it directly or
//! through a follower.

mod leader;

use std::collections::BTreeMap;

use pflex_proto::ids::{DeviceId, Incarnation, PgId, PgIndex, PoolId};
use pflex_testing::links::{Fault, Hosts, Site, cuts, describe, is_acceptable, random_faults};

pub(super) use self::leader::Links;
use super::{
    Totals,
    client::Client,
    faults,
    mdm::Mdm,
    over_seeds,
    rng::Rng,
    settle,
    world::{MS, SimEvent, World},
};

/// How long a set of faults lasts.
const PHASE: u64 = 20_000 * MS;
/// The product promises 10 s. The simulator adds delays of up to 2.5 s to some messages.
const MAX_WAIT: u64 = 12_500 * MS;
/// The graphs of two-way cuts on five hosts.
const GRAPHS: u64 = 1 << 10;

const fn device(host: usize) -> DeviceId {
    DeviceId(host as u32 + 1)
}

const fn host(device: DeviceId) -> usize {
    device.0 as usize - 1
}

/// Places MDMs, servers and PGs at random. Every host has a client.
fn cluster(seed: u64, hosts: usize, rng: &mut Rng) -> World {
    let mut some = |from: &Hosts, count: usize| {
        let mut left = Vec::from_iter(from.iter().copied());
        (0..count).map(|_| left.swap_remove(rng.below(left.len() as u64) as usize)).collect::<Vec<_>>()
    };
    let clients: Hosts = (0..hosts).collect();
    let mdms = some(&clients, if seed.is_multiple_of(2) { 3 } else { 5 });
    let servers = Hosts::from_iter(some(&clients, hosts - (seed / 2 % 3) as usize));
    let (copies, min_in_sync) = [(2, 1), (3, 1), (3, 1), (3, 2)][(seed / 6 % 4) as usize];
    let mut mdm = Mdm::new(false);
    for index in 0..hosts as u32 + 1 {
        let replicas = some(&servers, copies).into_iter().map(device).collect();
        mdm.create(PgId { pool: PoolId(1), index: PgIndex(index) }, replicas, Incarnation(1));
    }
    mdm.set_min_in_sync(min_in_sync);
    let mut world = World::start(seed, Rng::new(seed), mdm, servers.iter().copied().map(device).collect());
    world.no_faults = true;
    world.decays = false;
    for client in world.clients.len()..hosts {
        world.clients.push(Client::new(client as u64));
        (0..2).for_each(|_| world.after(MS, SimEvent::Call(client)));
    }
    let site = Site { hosts, mdms: mdms.iter().copied().collect(), servers, clients, data: Vec::new() };
    world.links = Some(Box::new(Links::new(site, mdms[0], min_in_sync as usize)));
    world.after(MS, SimEvent::Links);
    world
}

/// Runs the sets of faults one after the other. Returns in how many the oracle demanded service, and the longest wait
/// of a served client in ms.
fn run(mut world: World, phases: &[Vec<Fault>]) -> Result<(u64, u64), String> {
    world.run(world.now + 4_000 * MS, |_| false)?;
    let mut so_far = Vec::new();
    let mut demands = 0;
    let mut longest = 0;
    for faults in phases {
        // A link is not trusted again at once, and a replica that was cut off must first be resynced.
        so_far.extend(faults);
        let site = world.site();
        let choices = site.choices(&so_far);
        world.set_faults(faults.clone(), world.now + PHASE);
        let waits = watch(&mut world)?;
        let served: Hosts = waits.iter().filter(|(_, wait)| **wait <= MAX_WAIT).map(|(client, _)| *client).collect();
        if !is_acceptable(&choices, &served) {
            let faults = describe(&so_far);
            let links = world.links.as_ref().expect("set above");
            return Err(format!(
                "S40: {served:?} are served, not one of {choices:?}, with {faults} in {site:?}: {links}"
            ));
        }
        demands += u64::from(!choices.is_empty());
        longest = served.iter().map(|client| waits[client] / MS).fold(longest, u64::max);
    }
    world.set_faults(Vec::new(), world.now);
    faults::heal(&mut world);
    settle(&mut world, "after the network healed")?;
    world.check_history()?;
    Ok((demands, longest))
}

/// Runs one phase, and returns each client's longest wait in it.
fn watch(world: &mut World) -> Result<BTreeMap<usize, u64>, String> {
    let end = world.now + PHASE;
    let mut began = BTreeMap::new();
    let mut waits = BTreeMap::new();
    while world.now < end {
        world.run(world.now + 100 * MS, |_| false)?;
        for (index, client) in world.clients.iter().enumerate() {
            let oldest = client.pending.keys().next().map(|id| *began.entry((index, *id)).or_insert(world.now));
            client.pending.keys().for_each(|id| _ = began.entry((index, *id)).or_insert(world.now));
            let longest = waits.entry(index).or_insert(0);
            *longest = oldest.map_or(0, |began| world.now - began).max(*longest);
        }
    }
    Ok(waits)
}

/// Consecutive seeds cover all graphs, in an order that makes a few of them a fair sample.
fn five_hosts(seed: u64) -> (World, [Vec<Fault>; 1]) {
    let mut graphs = Vec::from_iter(0..GRAPHS);
    // Few graphs with many cuts leave a working cluster.
    graphs.sort_by_key(|graph| (graph.count_ones() > 3, Rng::new(*graph).next()));
    (cluster(seed, 5, &mut Rng::new(!seed)), [cuts(5, graphs[(seed % GRAPHS) as usize])])
}

fn run_on_five_hosts(seed: u64) -> Result<(u64, u64), String> {
    let (world, phases) = five_hosts(seed);
    run(world, &phases).map(count_slow)
}

fn run_on_nine_hosts(seed: u64) -> Result<(u64, u64), String> {
    let mut rng = Rng::new(!seed);
    let world = cluster(seed, 9, &mut rng);
    let phases = [(); 2].map(|()| random_faults(9, &mut |bound| rng.below(bound as u64) as usize));
    run(world, &phases).map(count_slow)
}

const fn count_slow((demands, longest_ms): (u64, u64)) -> (u64, u64) {
    (demands, (longest_ms > 10_000) as u64)
}

#[test]
fn no_cut_between_five_hosts_costs_more_than_switching_hosts_off() {
    let Totals { runs, counters: (demands, _), is_default } = over_seeds(24, run_on_five_hosts);
    assert!(!is_default || demands > runs / 2, "the oracle demanded service in {demands} of {runs} runs");
}

#[test]
fn no_changing_fault_between_nine_hosts_costs_more_than_switching_hosts_off() {
    let Totals { runs, counters: (demands, _), is_default } = over_seeds(8, run_on_nine_hosts);
    assert!(!is_default || demands > runs / 2, "the oracle demanded service {demands} times in {runs} runs");
}

#[test]
fn a_leader_that_believes_the_first_primary_is_noticed() {
    let failure = (1..24).find_map(|seed| {
        let (mut world, phases) = five_hosts(seed);
        world.links.as_mut()?.is_planning = false;
        run(world, &phases).err()
    });
    assert!(failure.as_ref().is_some_and(|why| why.starts_with("S40")), "{failure:?}");
}
