//! Tests of the creation, placement, settings and volumes of coded pools.

use std::collections::{BTreeMap, BTreeSet};

use pflex_base::map::ClusterMap;
use pflex_erasure::Scheme;
use pflex_proto::{
    codec::Wire as _,
    ids::LayerId,
    layer_tree::LayerResolution,
    pb::{self, Compression},
    pg_config::PgConfig,
};

use super::{coded, complete, creation, id, one_pg, seal_without, with_servers};
use crate::{
    command::{Body, ERASURE_VERSION, ErrorCode, FIRST_VERSION, proto},
    messages::{self, full_map},
    planner::pg_count,
    state::{
        PgState,
        model::Pool,
        tests::{
            pg::replica_count::set_copies,
            rebuild::replica_moves::move_live,
            snapshot::{
                barrier::{begin, take_snapshots},
                lifecycle::{delete_volume, refused, sees, volume},
            },
            testing::{
                leader_actions::{all_accepted, step},
                world::{GIB, POOL, World, create_pool, create_sds, create_volume, register_sds, split_pgs},
            },
            volume::moves::{begin_move, finish},
        },
    },
};

fn pool(world: &World) -> &Pool {
    world.state.pool(POOL).unwrap()
}

fn set_compression(pool: &str, compression: i32) -> Body {
    Body::SetCompression(proto::SetCompression { pool: pool.into(), compression })
}

fn register_as(n: u8, process: u8, version: &str) -> Body {
    let Body::RegisterComponent(register) = register_sds(n, process, process.into()) else { unreachable!() };
    Body::RegisterComponent(proto::RegisterComponent { version: version.into(), ..register })
}

#[test]
fn every_scheme_is_placed_apart_with_equal_shares_of_each_position() {
    for scheme in Scheme::ALL {
        let k = scheme.data_shards();
        let m = scheme.parity_shards();
        let width = scheme.total_shards();
        for servers in [width, width + 3] {
            let world = coded((k as u32, m as u32), servers as u8, 64);
            assert_eq!((pool(&world).copies as usize, pool(&world).min_in_sync as usize), (m + 1, m));
            let mut shares = BTreeMap::new();
            for pg in world.state.all_pgs() {
                assert_eq!(BTreeSet::from_iter(&pg.replicas).len(), width);
                assert!(pg.config.in_sync.iter().map(|member| &member.device).eq(&pg.replicas[..=m]));
                assert_eq!(pg.complete_holders().count(), width);
                assert_eq!(
                    (world.state.pg_state(pg), world.state.erasure().failures_survived(pg)),
                    (PgState::Active, Some(m))
                );
                pg.replicas.iter().enumerate().for_each(|key| *shares.entry(key).or_insert(0_usize) += 1);
            }
            assert_eq!(shares.len(), width * servers);
            assert!(shares.values().all(|count| count.abs_diff(64 / servers) <= 2), "{scheme}: {shares:?}");
            assert_eq!(world.state.rebuild().all_jobs().len(), 0);
            assert!(world.reloaded() == world.state);
        }
    }
}

#[test]
fn creation_is_refused_with_the_remedy() {
    let mut world = with_servers(5);
    let mut refuses = |create, code, words| refused(&mut world, Body::CreatePool(create), code, words);
    let valid = || creation((2, 2), 8);
    refuses(creation((3, 1), 8), ErrorCode::Invalid, "use 2+1, 2+2, 4+1, 4+2 or 8+2");
    refuses(creation((0, 0), 8), ErrorCode::Invalid, "unknown erasure scheme");
    refuses(creation((4, 2), 8), ErrorCode::Precondition, "has 5; add 1 more, or use 2+1 or 2+2 or 4+1");
    refuses(creation((2, 2), 8_192), ErrorCode::Limit, "at most 4096 placement groups");
    refuses(proto::CreatePool { copies: 2, ..valid() }, ErrorCode::Invalid, "omit the copies");
    refuses(proto::CreatePool { min_in_sync: 4, ..valid() }, ErrorCode::Invalid, "from 1 to its number of copies");
    refuses(proto::CreatePool { compression: 9, ..valid() }, ErrorCode::Invalid, "use none, lz4 or zstd");
    let replicated = proto::CreatePool { erasure: None, copies: 2, compression: Compression::Lz4.into(), ..valid() };
    refuses(replicated, ErrorCode::Invalid, "only an erasure-coded pool");

    world.ok(Body::CreatePool(proto::CreatePool { min_in_sync: 1, ..valid() }));
    assert_eq!(pool(&world).min_in_sync, 1);
    refused(&mut world, create_volume("v", GIB), ErrorCode::Precondition, "on 4 servers or fault sets for 2+2 shards");
    refused(&mut world, set_copies(2), ErrorCode::Precondition, "pflex volume move");
    refused(&mut world, split_pgs(8_192), ErrorCode::Limit, "at most 4096 placement groups");
}

#[test]
fn a_fault_set_counts_once_and_holds_one_position() {
    let mut world = with_servers(1);
    let in_rack = |n: u8| proto::CreateSds { name: format!("s{n}"), fault_set: "rack".into(), ..Default::default() };
    (2..=3).for_each(|n| drop(world.ok(Body::CreateSds(in_rack(n)))));
    let create = Body::CreatePool(creation((2, 1), 8));
    refused(&mut world, create.clone(), ErrorCode::Precondition, "has 2; add 1 more, or use replication");
    world.ok(create_sds("s4"));
    world.ok(create);
    (1..=4).for_each(|n| drop(world.ok(register_sds(n, n, 1))));
    assert_eq!(
        world.state.all_pgs().filter(|pg| pg.replicas.contains(&id(2)) != pg.replicas.contains(&id(3))).count(),
        8
    );
}

#[test]
fn a_coded_pool_and_a_server_of_an_older_release_exclude_each_other() {
    let mut world = with_servers(3);
    world.ok(register_as(2, 1, "0.4.0"));
    let create = Body::CreatePool(creation((2, 1), 8));
    refused(&mut world, create.clone(), ErrorCode::Precondition, "release on server s2; upgrade");
    world.ok(register_as(2, 2, "0.5.0"));
    world.ok(create);
    refused(&mut world, register_as(2, 3, "0.4.0"), ErrorCode::Precondition, "which pool p uses; upgrade it first");
    assert!(world.state.snapshots().has_layers(), "older MDMs must refuse the store and its backups");
}

#[test]
fn only_commands_about_coding_need_the_new_version() {
    let (world, devices) = one_pg((2, 1), 3);
    let propose = |incomplete: &[u32]| {
        super::proposal(&world.state, world.pg(0), |it| it.incomplete_device_ids = incomplete.to_vec()).unwrap()
    };
    let report = |erasure| {
        let groups = vec![proto::GroupReport { erasure, ..Default::default() }];
        Body::ReportGroups(proto::ReportGroups { groups, ..Default::default() })
    };
    for body in [create_pool("p", 2, 8), propose(&[]), report(None)] {
        assert_eq!(body.since(), FIRST_VERSION, "{body:?}");
    }
    let create = creation((2, 1), 8);
    let coded = [report(create.erasure), Body::CreatePool(create), propose(&[devices[2].into()])];
    for body in coded.into_iter().chain([set_compression("p", 0), super::discard(1)]) {
        assert_eq!(body.since(), ERASURE_VERSION, "{body:?}");
    }
}

#[test]
fn compression_is_a_setting_of_coded_pools() {
    let mut world = coded((2, 1), 3, 1);
    world.ok(set_compression("p", Compression::Zstd.into()));
    assert_eq!(messages::pool(pool(&world)).compression(), Compression::Zstd);
    assert!(world.reloaded() == world.state);
    refused(&mut world, set_compression("p", 3), ErrorCode::Invalid, "unknown compression");
    world.ok(create_pool("q", 2, 8));
    refused(&mut world, set_compression("q", 1), ErrorCode::Invalid, "only an erasure-coded pool");
}

#[test]
fn the_map_and_the_catalog_carry_the_coding_and_the_data_plane_does_not() {
    let (mut world, devices) = one_pg((2, 1), 4);
    world.ok(set_compression("p", Compression::Lz4.into()));
    let start = move_live(proto::MoveKind::Balance, vec![step(world.pg(0), devices[1].into(), devices[3].into())]);
    all_accepted(&mut world, vec![start]);
    let sent = full_map(&world.state, world.state.revision());
    let catalog = ClusterMap::from_full(sent.clone()).unwrap().to_full();
    assert_eq!((&catalog.pools, &catalog.pgs), (&sent.pools, &sent.pgs));

    let config = PgConfig::try_from(&sent.pgs[0]).unwrap();
    let places = devices.iter().map(|n| (config.position_of(id(*n)), config.has_replica_on(id(*n))));
    assert_eq!(Vec::from_iter(places), [(Some(0), true), (Some(1), true), (Some(2), false), (Some(1), true)]);
    let plain = PgConfig { coding: None, ..config.clone() };
    assert_eq!(config.to_bytes(), plain.to_bytes());
    assert_eq!((plain.position_of(id(devices[2])), plain.has_replica_on(id(devices[2]))), (None, true));
    for leaving_device_id in [0, devices[3].into(), 99] {
        assert!(PgConfig::try_from(&pb::Pg { leaving_device_id, ..sent.pgs[0].clone() }).is_err());
    }
}

#[test]
fn a_split_keeps_the_positions_and_the_complete_holders() {
    let (mut world, devices) = one_pg((4, 2), 7);
    seal_without(&mut world, devices[4]);
    let parent = world.pg(0).clone();
    world.ok(split_pgs(2));
    for child in world.state.all_pgs() {
        assert_eq!((&child.replicas, &child.coding), (&parent.replicas, &parent.coding));
    }
    complete(&mut world, devices[4]).unwrap();
    assert_eq!([0, 1].map(|index| world.state.pg_state(world.pg(index))), [PgState::Active, PgState::Degraded]);

    let largest = Pool { pg_count: 4_096, ..pool(&world).clone() };
    assert!(pg_count::is_too_low(pool(&world), 2_000) && !pg_count::is_too_low(&largest, 2_000));
}

#[test]
fn a_volume_starts_at_layer_1_and_its_tree_ends_with_it() {
    let mut world = coded((2, 1), 3, 1);
    let tree = volume(&world, "v").vtree;
    let first = LayerId(1);
    assert_eq!((volume(&world, "v").layer, volume(&world, "v").head), (LayerId(0), first));
    let layers = &world.state.snapshots().tree(tree).unwrap().layers;
    assert_eq!((layers.live.len(), layers.resolve(LayerId(0))), (1, LayerResolution::Live(first)));

    // There is no parent that a clone of the unwritten volume could share instead (L18).
    let Body::BeginCut(cut) = begin(&[("v", "c")]) else { unreachable!() };
    world.ok(Body::BeginCut(proto::BeginCut { purpose: proto::CutPurpose::Clones.into(), ..cut }));
    world.ok(Body::EndCut(proto::EndCut { cut_id: 1, attempt: 1, unwritten_from_layer: 1 }));
    assert_eq!(world.state.snapshots().tree(tree).unwrap().layers.parent(volume(&world, "c").head), Some(first));
    take_snapshots(&mut world, &[("v", "a")]);
    assert!(sees(&world, "v", "v@a"));
    for name in ["v@a", "c", "v"] {
        world.ok(delete_volume(name));
    }
    assert!(world.state.snapshots().tree(tree).is_none());
    assert!(ClusterMap::from_full(full_map(&world.state, world.state.revision())).unwrap().is_tree_deleted(tree));
}

#[test]
fn a_volume_moves_into_a_coded_pool_and_back() {
    let mut world = coded((2, 1), 3, 1);
    world.ok(create_pool("q", 1, 1));
    world.ok(create_sds("s4"));
    let Body::RegisterComponent(mut register) = register_sds(4, 4, 1) else { unreachable!() };
    register.devices[0].pool = "q".into();
    world.ok(Body::RegisterComponent(register));
    let create = proto::CreateVolume { name: "w".into(), pool: "q".into(), size_bytes: GIB, ..Default::default() };
    world.ok(Body::CreateVolume(create));
    assert_eq!(volume(&world, "w").head, LayerId(0));
    for to in ["p", "q"] {
        world.ok(begin_move("w", to));
        finish(&mut world);
        assert_eq!(volume(&world, "w").pool, world.state.pool_by_name(to).unwrap().id);
        assert!(volume(&world, "w").head > LayerId(0));
    }
}
