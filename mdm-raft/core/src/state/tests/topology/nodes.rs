//! Tests of whole nodes. Node N has the address 10.0.0.N, server `sN` and MDM N.

use std::collections::BTreeSet;

use pflex_proto::ids::{MdmId, SdsId};
use rand::RngExt as _;

use crate::{
    command::{
        Body, ErrorCode, NODES_VERSION,
        proto::{self, change_node::Change},
    },
    health::{Code, Severity, fault_sets},
    planner::primary_balance::BalancerState,
    quorum::{MemberState::Up, Quorum},
    state::{
        Node, PgState,
        tests::{
            auth::joining::{create_ca, create_join_token, join},
            rebuild::jobs::complete_all_resyncs,
            testing::{
                leader_actions::{rejection_text, run_planner},
                world::{GIB, POOL, World, create_volume, delete, host, lost, register_sds},
            },
        },
    },
    test_seeds::{Seeds, rng},
};

pub(in crate::state::tests) fn move_server(id: u32, fault_set: &str) -> Body {
    let daemons = Some(proto::Daemons { sds_ids: vec![id], mdm_ids: Vec::new() });
    Body::ChangeNode(proto::ChangeNode {
        name: format!("s{id}"),
        daemons,
        change: Some(Change::FaultSet(fault_set.into())),
        ..Default::default()
    })
}

fn quorum(world: &World, voters: usize) -> Quorum {
    let mut quorum = Quorum::sample(&vec![Up; voters], &[]);
    quorum.members.iter_mut().for_each(|member| world.state.nodes().locate(member));
    quorum
}

fn node(world: &World, voters: usize, number: u8) -> Node {
    world.state.nodes().named(&quorum(world, voters), &format!("10.0.0.{number}")).remove(0)
}

#[track_caller]
fn assert_refused(world: &mut World, body: Body, words: &str) {
    let why = rejection_text(world, body);
    assert!(why.contains(words), "{why}");
}

fn with_volume(servers: u8) -> World {
    let mut world = World::with_sds(servers);
    world.ok(create_volume("v", GIB));
    world
}

#[test]
fn daemons_form_hosts_by_address_and_those_on_the_loopback_by_host_name() {
    let mut world = World::with_sds(2);
    for (name, on) in [("near", 2), ("far", 7)] {
        world.ok(Body::RegisterComponent(proto::RegisterComponent {
            kind: proto::Kind::Mgmt.into(),
            name: name.into(),
            process_id: vec![on + 50; 16],
            addresses: Some(proto::Addresses { api: "127.0.0.1:5000".into(), ..Default::default() }),
            host: Some(host(on)),
            ..Default::default()
        }));
    }
    let nodes = world.state.nodes();
    let quorum = quorum(&world, 3);
    let describe = |node: &Node| {
        let daemons: Vec<_> = node.daemons.iter().map(|daemon| daemon.name.as_str()).collect();
        format!("{}@{}: {}", node.name, node.address, daemons.join(" "))
    };
    let all: Vec<_> = nodes.all(&quorum).iter().map(describe).collect();
    assert_eq!(all, ["far@: far", "s1@10.0.0.1: s1 mdm1", "s2@10.0.0.2: s2 mdm2 near", "mdm3@10.0.0.3: mdm3"]);
    for name in ["s2", "10.0.0.2", "mdm2", "near"] {
        assert_eq!(Vec::from_iter(nodes.named(&quorum, name).iter().map(describe)), all[2..3]);
    }
}

#[test]
fn a_voter_at_another_address_of_a_machine_needs_its_own_turn() {
    let mut world = World::with_sds(4);
    world.ok(Body::RegisterComponent(proto::RegisterComponent {
        kind: proto::Kind::Mdm.into(),
        name: "mdm3".into(),
        process_id: vec![50; 16],
        host: Some(host(4)),
        ..Default::default()
    }));
    let split = |world: &World| {
        let mut quorum = quorum(world, 3);
        quorum.members[2].node.api_address = "10.1.0.4:8001".into();
        let all = world.state.nodes().all(&quorum);
        node(world, 3, 4).voter_at_other_address(&all, &quorum).cloned()
    };
    let voter = split(&world).unwrap();
    world.ok(voter.command(Change::EnterMaintenance(Default::default())));
    assert!(voter.name == "mdm3" && split(&world).is_none());
}

#[test]
fn replicas_that_come_to_share_a_fault_set_are_separated_while_that_is_possible() {
    let mut world = with_volume(3);
    assert_eq!(move_server(1, "a").since(), NODES_VERSION);
    world.ok(move_server(1, "a"));
    world.ok(move_server(2, "a"));
    assert_refused(&mut world, move_server(3, "a"), "pool p would be left with 1 server or fault set");
    assert!(world.state.rebuild().colocated_in(POOL).count() > 0);
    let mut planner = BalancerState::default();
    for _ in 0..20 {
        world.now += 1_000;
        run_planner(&mut world, &mut planner);
        assert!(world.state.all_pgs().all(|pg| pg.config.in_sync.len() >= 2), "no move reduces redundancy");
        complete_all_resyncs(&mut world);
    }
    assert_eq!(world.state.rebuild().colocated_in(POOL).count(), 0);
}

#[test]
fn an_mdm_keeps_its_fault_set_until_it_is_removed() {
    let mut world = World::with_sds(2);
    world.ok(node(&world, 3, 3).command(Change::FaultSet("far".into())));
    world.ok(node(&world, 3, 3).command(Change::Witness(true)));
    assert!(world.reloaded() == world.state);
    let member = quorum(&world, 3).member(MdmId(3)).unwrap().clone();
    assert!(member.is_witness && member.fault_set == Some(world.state.fault_set_by_name("far").unwrap().id));
    assert_refused(&mut world, delete(proto::Object::FaultSet, "far"), "it contains MDM 3");
    world.ok(Body::RecordMdms(proto::RecordMdms { removed: vec![3], ..Default::default() }));
    world.ok(delete(proto::Object::FaultSet, "far"));
}

#[test]
fn health_names_the_fault_set_with_most_votes_and_the_hosts_without_one() {
    let mut world = with_volume(3);
    world.ok(move_server(1, "a"));
    world.ok(move_server(2, "a"));
    let found = crate::health::assess(crate::health::Observations {
        state: &world.state,
        now: world.state.log_time(),
        quorum: &quorum(&world, 3),
        devices: &Default::default(),
        unreadable_chunks: Default::default(),
        unreadable_examples: Vec::new(),
        reported: Vec::new(),
    });
    let of = |code| found.iter().find(|it| it.code == code).map(|it| (it.severity, it.text())).unwrap();
    let needed = of(Code::FaultSetNeeded);
    let missing = of(Code::FaultSetMissing);
    assert!(needed.0 == Severity::Warning && needed.1.contains("2 of the 3 voting MDMs"), "{needed:?}");
    assert!(missing.0 == Severity::Info && missing.1.contains("server s3, mdm3"), "{missing:?}");
}

/// The oracle declares the servers of each fault set down, and looks at what the state machine makes of that.
#[test]
fn a_fault_set_is_said_to_block_a_pool_exactly_if_its_loss_does() {
    let mut verdicts = BTreeSet::new();
    for seed in Seeds::half_fixed(60) {
        let mut random = rng(seed);
        let mut world = with_volume(5);
        for id in 1..=5 {
            world.apply(move_server(id, ["", "a", "b", "c"][random.random_range(0..4)]));
        }
        for down in (1..=5).filter(|_| random.random_bool(0.15)) {
            world.ok(lost(down, down));
        }
        for loss in fault_sets::losses(&world.state, &quorum(&world, 1)) {
            let mut after =
                World { state: world.state.clone(), revision: world.revision, now: world.now, ..World::default() };
            for id in world.state.sds_in(loss.set.id).filter(|sds| sds.alive).map(|sds| sds.id.get() as u8) {
                after.ok(lost(id, id));
            }
            let is_blocked = after.state.all_pgs().any(|pg| after.state.pg_state(pg) == PgState::Unavailable);
            assert_eq!(!loss.blocks.is_empty(), is_blocked, "seed {seed}, fault set {}", loss.set.name);
            verdicts.insert(is_blocked);
        }
    }
    assert_eq!(verdicts.len(), 2);
}

/// Requests are judged on one state and applied to a later one, as under concurrent calls or a new leader.
#[test]
fn the_hosts_in_maintenance_can_all_stop_at_once() {
    let mut most = 0;
    let mut overtaken = 0;
    for seed in Seeds::half_fixed(40) {
        let mut random = rng(seed);
        let servers = random.random_range(2..=4);
        let voters = [3, 5, 7][random.random_range(0..3)];
        let mut world = with_volume(servers);
        let mut pending = Vec::new();
        for _ in 0..60 {
            let picked = node(&world, voters, random.random_range(1..=servers.max(voters as u8)));
            match random.random_range(0..5) {
                0 => drop(world.ok(picked.command(Change::ExitMaintenance(true)))),
                1 | 2 if picked.describe_quorum_need(&quorum(&world, voters)).is_none() => {
                    pending.push(picked.command(Change::EnterMaintenance(world.state.nodes().in_maintenance())));
                }
                _ if pending.is_empty() => {}
                _ => {
                    let outcome = world.apply(pending.swap_remove(random.random_range(0..pending.len())));
                    overtaken += usize::from(outcome.error().is_some_and(|it| it.what.contains("has just entered")));
                }
            }
            let away = (1..=servers.max(voters as u8)).filter(|it| node(&world, voters, *it).is_in_maintenance);
            let away: Vec<_> = away.map(|number| SdsId(number.into())).collect();
            assert!(
                away.iter().filter(|id| id.get() as usize <= voters).count() <= voters / 2,
                "seed {seed}: {away:?}"
            );
            let is_served = |pg: &&crate::state::model::Pg| pg.config.in_sync.iter().any(|it| !away.contains(&it.sds));
            assert_eq!(world.state.all_pgs().filter(is_served).count(), 8, "seed {seed}: {away:?}");
            most = most.max(away.len());
        }
    }
    assert!(most >= 3 && overtaken > 0, "{most}, {overtaken}");
}

#[test]
fn a_join_takes_over_the_name_of_a_server_only_while_that_is_down() {
    let mut world = with_volume(2);
    world.ok(create_ca(1));
    world.ok(create_join_token(proto::Part::Sds, ""));
    let Body::Join(plain) = join(world.last_revision.get(), proto::Part::Sds, "s2", 1) else { unreachable!() };
    let taking_over = Body::Join(proto::Join { takes_over: true, ..plain.clone() });
    assert_eq!(taking_over.since(), NODES_VERSION);
    assert_refused(&mut world, taking_over.clone(), "it is active");
    world.ok(lost(2, 2));
    assert_eq!(world.refused(Body::Join(plain)), ErrorCode::AlreadyExists);
    world.ok(taking_over);
    assert_eq!((world.state.all_sds().count(), world.state.devices_of(SdsId(2)).count()), (2, 1));
}

#[test]
fn a_servers_networks_are_bounded_and_survive_a_restart() {
    let mut world = World::with_sds(1);
    let all = Vec::from_iter((0..5).map(|network| format!("10.{network}.0.1")));
    let register = |networks: &[String]| {
        let Body::RegisterComponent(plain) = register_sds(1, 2, 2) else { unreachable!() };
        Body::RegisterComponent(proto::RegisterComponent { networks: networks.to_vec(), ..plain })
    };
    assert_refused(&mut world, register(&all), "addresses of one host");
    world.ok(register(&all[..4]));
    assert_eq!(world.reloaded().nodes().with_networks().next().unwrap().1.networks, all[..4]);
}
