//! Tests of erasure-coded pools, and their fixture. `random_commands::coded_pools` has the random ones.

mod capacity;
mod former;
mod health;
mod holders;
mod moves;
mod pools;
mod recovery;

use pflex_proto::{
    ids::{DeviceId, Member},
    pb,
};

use super::testing::world::{GIB, World, create_sds, create_volume, lost, register_sds, returned};
use crate::{
    command::{Answer, Body, proto},
    health::{Code, Noun, Severity},
    state::{DeviceReports, State, model::Pg},
};

/// The command that creates the coded pool `p`.
fn creation((data_shards, parity_shards): (u32, u32), pg_count: u32) -> proto::CreatePool {
    let erasure = Some(pb::ErasureScheme { data_shards, parity_shards });
    proto::CreatePool { name: "p".into(), pg_count, erasure, ..Default::default() }
}

/// Returns a cluster without a pool, whose servers `s1`.. have not started.
fn with_servers(servers: u8) -> World {
    let mut world = World::new();
    world.ok(Body::CreateDomain(proto::CreateDomain { name: "d".into(), if_not_exists: false }));
    for n in 1..=servers {
        world.ok(create_sds(&format!("s{n}")));
    }
    world
}

/// Like [`World::with_sds`], with a coded pool that has the volume `v`.
pub(super) fn coded(scheme: (u32, u32), servers: u8, pg_count: u32) -> World {
    with_pool(creation(scheme, pg_count), servers)
}

pub(super) fn coded_writeback(scheme: (u32, u32), servers: u8, pg_count: u32) -> World {
    let write_policy = proto::WritePolicy::Writeback.into();
    with_pool(proto::CreatePool { write_policy, ..creation(scheme, pg_count) }, servers)
}

fn with_pool(pool: proto::CreatePool, servers: u8) -> World {
    let mut world = with_servers(servers);
    for n in 1..=servers {
        world.ok(register_sds(n, n, 1));
    }
    world.ok(Body::CreatePool(pool));
    world.ok(create_volume("v", GIB));
    world
}

/// Returns a pool with one PG, and its devices by position followed by the others. Device n is on server n.
fn one_pg(scheme: (u32, u32), servers: u8) -> (World, Vec<u8>) {
    let world = coded(scheme, servers, 1);
    let mut devices = listed(&world);
    devices.extend((1..=servers).filter(|n| !world.pg(0).replicas.contains(&id(*n))));
    (world, devices)
}

fn listed(world: &World) -> Vec<u8> {
    world.pg(0).replicas.iter().map(|device| device.get() as u8).collect()
}

fn id(n: u8) -> DeviceId {
    DeviceId(n.into())
}

/// Declares servers down, or back, that still run their first process.
fn stop(world: &mut World, servers: &[u8]) {
    servers.iter().for_each(|n| drop(world.ok(lost(*n, *n))));
}

fn resume(world: &mut World, servers: &[u8]) {
    servers.iter().for_each(|n| drop(world.ok(returned(*n, *n, 1))));
}

pub(super) fn discard(device_id: u32) -> Body {
    Body::DiscardDevice(proto::DiscardDevice { device_id })
}

pub(super) fn message(member: Member) -> proto::Member {
    proto::Member { device_id: member.device.get(), sds_id: member.sds.get(), incarnation: member.incarnation.get() }
}

pub(super) fn current(state: &State, device: DeviceId) -> Member {
    let row = state.device(device).unwrap();
    Member { device, sds: row.sds, incarnation: row.incarnation }
}

/// Returns the command with which a PG's primary proposes its present configuration after `change`.
pub(super) fn proposal(state: &State, pg: &Pg, change: impl FnOnce(&mut proto::Proposal)) -> Option<Body> {
    let sds = pg.config.member(pg.config.primary?)?.sds;
    let mut proposal = proto::Proposal {
        pool_id: pg.id.pool.get(),
        index: pg.id.index.get(),
        expected_epoch: pg.config.epoch.get(),
        in_sync: pg.config.in_sync.iter().copied().map(message).collect(),
        ..Default::default()
    };
    change(&mut proposal);
    let process_id = state.sds(sds)?.registration.as_ref()?.process.as_bytes().to_vec();
    Some(Body::ReconfigurePgs(proto::ReconfigurePgs { sds_id: sds.get(), process_id, proposals: vec![proposal] }))
}

/// Proposes a change of the first PG. Returns why it was rejected, if it was.
fn propose(world: &mut World, change: impl FnOnce(&mut proto::Proposal)) -> Result<(), String> {
    let body = proposal(&world.state, world.pg(0), change).expect("the PG has a primary");
    let Answer::Reconfigured(mut answer) = world.ok(body) else { panic!("unexpected answer") };
    let result = answer.results.remove(0);
    if result.accepted { Ok(()) } else { Err(result.why) }
}

fn complete(world: &mut World, n: u8) -> Result<(), String> {
    let holder = message(current(&world.state, id(n)));
    propose(world, |proposal| proposal.complete_holders.push(holder))
}

fn seal_without(world: &mut World, n: u8) {
    propose(world, |proposal| proposal.incomplete_device_ids.push(n.into())).unwrap();
}

fn join(world: &mut World, n: u8) -> Result<(), String> {
    let joiner = message(current(&world.state, id(n)));
    propose(world, |proposal| proposal.in_sync.push(joiner))
}

/// Finishes the resyncs and audits of all PGs that have a primary.
fn fill_all(world: &mut World) {
    for pg in world.state.all_pgs().cloned().collect::<Vec<_>>() {
        let member = |device: &crate::state::model::Device| message(current(&world.state, device.id));
        let body = proposal(&world.state, &pg, |proposal| {
            proposal.in_sync.extend(world.state.joiners(&pg).map(member));
            proposal.complete_holders.extend(world.state.erasure().unfilled_devices(&pg).map(member));
        });
        body.into_iter().for_each(|body| drop(world.ok(body)));
    }
}

/// Returns the findings about the pool, the most severe first. Most fixtures have too few PGs on purpose.
fn codes(world: &World, reports: &DeviceReports) -> Vec<(Code, Severity)> {
    world
        .assess(reports)
        .iter()
        .filter(|it| it.object == Noun::Pool.named("p") && it.code != Code::TooFewPgs)
        .map(|it| (it.code, it.severity))
        .collect()
}

#[track_caller]
fn assert_found(world: &World, words: &str) {
    assert!(world.findings().iter().any(|text| text.contains(words)), "{words:?}: {:#?}", world.findings());
}
