//! All hosts are reinstalled, and the restore begins on any disk, however old (safety rule S19).
//!
//! A reinstalled server has no certificate, so it joins by name and must get the id that its disk has.

use std::collections::BTreeMap;

use pflex_base::certificate::ProcessRole;
use pflex_proto::ids::SdsId;
use rand::{RngExt as _, seq::SliceRandom as _};

use super::{
    catalogs::{assert_same, catalog, returns, upload, without_backup},
    end,
};
use crate::{
    command::{Answer, Body, proto},
    planner::primary_balance::BalancerState,
    state::{
        State,
        tests::{
            auth::joining::{create_ca, create_join_token, join},
            rebuild::jobs::complete_all_resyncs,
            testing::{
                leader_actions::run_planner,
                world::{GIB, World, create_sdc, create_sds, create_volume, lost, map, register_sds},
            },
        },
    },
    test_seeds::{Seeds, rng},
};

/// A cluster, and the state that each server's disk has seen last.
struct History {
    world: World,
    planner: BalancerState,
    disks: BTreeMap<u8, State>,
    running: Vec<u8>,
}

impl History {
    fn new() -> Self {
        let mut world = World::with_sds(3);
        world.ok(create_volume("db", GIB));
        Self { world, planner: BalancerState::default(), disks: BTreeMap::new(), running: vec![1, 2, 3] }
    }

    fn stop(&mut self, index: usize) {
        let n = self.running.remove(index);
        self.disks.insert(n, self.world.reloaded());
        self.world.ok(lost(n, n));
    }

    /// Adds a host with a server, a client and a volume, and lets the leader move replicas.
    fn grow(&mut self) {
        let n = u8::try_from(self.disks.len() + self.running.len() + 1).unwrap();
        let name = format!("s{n}");
        for body in [create_sds(&name), register_sds(n, n, 1), create_sdc(&name), create_volume(&name, GIB)] {
            self.world.ok(body);
        }
        self.world.ok(map(&name, &name));
        self.running.push(n);
        for _ in 0..4 {
            self.world.now += 300_000;
            run_planner(&mut self.world, &mut self.planner);
            complete_all_resyncs(&mut self.world);
        }
    }

    /// Switches all hosts off, and returns the cluster that is restored from the disk of `first`.
    fn restore(&mut self, first: u8) -> World {
        self.disks.extend(self.running.drain(..).map(|n| (n, self.world.reloaded())));
        let mut world = without_backup(&self.world);
        world.ok(create_ca(1));
        upload(&mut world, first, &catalog(&self.disks[&first]));
        world
    }
}

/// Joins server `n` as the leader would with an invitation, and returns the id in its certificate.
fn joins(world: &mut World, n: u8) -> SdsId {
    let name = format!("s{n}");
    let takes_over = world.state.nodes().holder_of(ProcessRole::Sds, &name).is_some();
    world.ok(create_join_token(proto::Part::Sds, ""));
    let Body::Join(plain) = join(world.last_revision.get(), proto::Part::Sds, &name, n) else { unreachable!() };
    let Answer::Created(joined) = world.ok(Body::Join(proto::Join { takes_over, ..plain })) else { unreachable!() };
    SdsId(joined.id.try_into().unwrap())
}

/// Returns whether some server was unknown to the restored cluster when its turn came.
fn restore_in_order(mut history: History, order: &[u8]) -> bool {
    let mut world = history.restore(order[0]);
    let mut was_unknown = false;
    for n in order.iter().copied() {
        let id = SdsId(n.into());
        was_unknown |= world.state.sds(id).is_none();
        assert!(world.state.recovery().accepts_catalog_of(id));
        upload(&mut world, n, &catalog(&history.disks[&n]));
        assert_eq!(joins(&mut world, n), id);
        returns(&mut world, [n], &history.disks[&n]);
    }
    assert!(!world.state.recovery().awaits_catalogs());
    world.ok(end(&[]));
    assert_same(&world, &history.world);
    for pg in world.state.all_pgs() {
        let before = history.world.state.pg(pg.id).unwrap();
        assert!(pg.config.in_sync.iter().all(|it| before.config.member(it.device).is_some()), "{pg:?}: {before:?}");
        assert!(pg.config.epoch > before.config.epoch, "{pg:?}: {before:?}");
    }
    was_unknown
}

/// Server 1 stops, and server 4 is added.
fn one_missed_a_new_server() -> History {
    let mut history = History::new();
    history.stop(0);
    history.grow();
    history
}

#[test]
fn a_server_that_is_newer_than_the_first_disk_gets_its_id_and_its_replicas() {
    assert!(restore_in_order(one_missed_a_new_server(), &[1, 4, 2, 3]));
}

#[test]
fn a_server_that_joins_before_its_catalog_has_arrived_is_voided_by_it() {
    let mut history = one_missed_a_new_server();
    let mut world = history.restore(1);
    assert!(world.state.recovery().awaits_catalogs());
    let id = joins(&mut world, 4);
    upload(&mut world, 4, &catalog(&history.disks[&4]));
    assert!(id != SdsId(4) && world.state.sds(id).is_none());
}

#[test]
fn hosts_with_disks_of_any_age_return_in_any_order() {
    for seed in Seeds::new(12) {
        let mut rng = rng(seed);
        let mut history = History::new();
        for _ in 0..rng.random_range(2..6) {
            match history.running.len() > 2 && rng.random_bool(0.6) {
                true => history.stop(rng.random_range(0..history.running.len())),
                false => history.grow(),
            }
        }
        let mut order = Vec::from_iter(history.disks.keys().chain(&history.running).copied());
        order.shuffle(&mut rng);
        restore_in_order(history, &order);
    }
}
