//! Random writes, resizes, interrupted transfers and changes of role, checked against a model of the data.

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::site::{BLOCK, Content, Site, VOLUMES, command, pair};
use crate::{
    command::{
        Body,
        proto::{self, replication_command::Action, worker_step::Step},
    },
    state::tests::{
        snapshot::lifecycle::delete_volume,
        testing::world::{map, unmap},
    },
};

const SEEDS: u64 = 12;
const STEPS: u64 = 80;

struct Simulation {
    primary: Site,
    standby: Site,
    /// The primary's content at the standby's newest point.
    committed: [Content; 2],
    /// What the standby showed when one of its volumes was mapped.
    pinned: Option<[Content; 2]>,
    /// The planted bug: the worker commits without sending the last difference.
    loses_a_block: bool,
}

#[test]
fn the_standby_always_shows_a_whole_point() {
    (0..SEEDS).for_each(|seed| assert_eq!(run(seed, false), Ok(()), "seed {seed}"));
}

#[test]
fn a_worker_that_commits_too_early_is_caught() {
    assert!((0..SEEDS).any(|seed| run(seed, true).is_err()));
}

fn run(seed: u64, loses_a_block: bool) -> Result<(), String> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let [mut primary, mut standby] = pair();
    primary.replicate(&mut standby, u64::MAX);
    let mut sim = Simulation { committed: primary.content(), primary, standby, pinned: None, loses_a_block };
    for step in 1..=STEPS {
        let id = step * 2;
        write_some(&mut sim.primary, &mut rng, id);
        match rng.random_range(0..10) {
            0 => resize(&mut sim.primary, rng.random_range(1..12) * BLOCK),
            1 => sim.toggle_mapping(),
            2 => sim.switch_over(id),
            3 => sim.fail_over(&mut rng, id),
            4 => {
                sim.primary.take_point(&sim.standby, id);
                let base = sim.primary.common_point(&sim.standby);
                sim.primary.send(&mut sim.standby, id, base, 1);
            }
            kind => sim.transfer(id, kind == 5, kind != 6),
        }
        sim.check().map_err(|why| format!("step {step}: {why}"))?;
    }
    assert!([&sim.primary, &sim.standby].iter().all(|site| site.world.reloaded() == site.world.state));
    Ok(())
}

impl Simulation {
    fn transfer(&mut self, id: u64, is_full: bool, is_confirmed: bool) {
        self.primary.take_point(&self.standby, id);
        let base = self.primary.common_point(&self.standby).expect("the sides never lose their common point");
        let limit = if self.loses_a_block { 1 } else { usize::MAX };
        self.primary.send(&mut self.standby, id, Some(base).filter(|_| !is_full), limit);
        self.standby.world.ok(self.standby.commit_command(id));
        self.committed = self.primary.content();
        if is_confirmed {
            self.primary.run(id, Step::ConfirmPoint(proto::TransferTotals::default()));
        }
    }

    fn toggle_mapping(&mut self) {
        if self.pinned.take().is_some() {
            self.standby.world.ok(unmap("wal", "c2"));
            return;
        }
        let Body::MapVolume(map) = map("wal", "c2") else { unreachable!() };
        self.standby.world.ok(Body::MapVolume(proto::MapVolume { access: proto::Access::ReadOnly.into(), ..map }));
        self.pinned = Some(self.standby.content());
    }

    fn switch_over(&mut self, id: u64) {
        self.primary.world.ok(command(Action::Switchover("app".into())));
        self.transfer(id, false, true);
        self.standby.run(id, Step::AcceptHandover(proto::AcceptHandover {}));
        self.primary.run(0, Step::PeerIsPrimary(true));
        assert!(self.loses_a_block || self.standby.content() == self.committed, "a switchover loses nothing");
        self.swap_roles();
    }

    /// Both sides are written after the failover, and either one is demoted.
    fn fail_over(&mut self, rng: &mut ChaCha8Rng, id: u64) {
        self.standby.world.ok(command(Action::Failover("app".into())));
        assert!(self.loses_a_block || self.standby.content() == self.committed, "a failover has the newest point");
        write_some(&mut self.standby, rng, id + 1);
        self.swap_roles();
        if rng.random() {
            self.swap_roles();
        }
        self.primary.take_point(&self.standby, id + 1);
        let discarded = self.standby.content();
        self.standby.run(0, Step::PeerIsPrimary(true));
        self.standby.world.ok(command(Action::Demote("app".into())));
        self.transfer(id, false, true);
        let safety: Vec<_> = self.standby.world.state.all_snapshots().cloned().collect();
        assert_eq!(safety.iter().map(|snapshot| self.standby.read(snapshot)).collect::<Vec<_>>(), discarded);
        safety.iter().for_each(|snapshot| drop(self.standby.world.ok(delete_volume(&snapshot.name))));
    }

    fn swap_roles(&mut self) {
        if self.pinned.is_some() {
            self.toggle_mapping();
        }
        std::mem::swap(&mut self.primary, &mut self.standby);
        self.primary.assign(1);
    }

    fn check(&mut self) -> Result<(), String> {
        let shown = self.standby.content();
        let expected = self.pinned.as_ref().unwrap_or(&self.committed);
        if shown != *expected {
            return Err(format!("the standby shows {shown:?} in place of {expected:?}"));
        }
        let clone = proto::CloneStandby { name: "app".into(), suffix: "-test".into() };
        self.standby.world.ok(command(Action::CloneStandby(clone)));
        for (name, expected) in VOLUMES.map(|name| format!("{name}-test")).iter().zip(&self.committed) {
            if self.standby.read(&self.standby.volume(name)) != *expected {
                return Err(format!("{name} is not at the newest point"));
            }
            self.standby.world.ok(delete_volume(name));
        }
        assert!(self.primary.internal_volumes() <= 6 && self.standby.internal_volumes() <= 4);
        Ok(())
    }
}

fn write_some(site: &mut Site, rng: &mut ChaCha8Rng, value: u64) {
    for _ in 0..3 {
        let volume = site.volume(VOLUMES[rng.random_range(0..2)]);
        site.write(
            &volume,
            rng.random_range(0..volume.size.get() / BLOCK),
            if rng.random_ratio(1, 5) { 0 } else { value },
        );
    }
}

fn resize(site: &mut Site, size_bytes: u64) {
    if size_bytes >= site.volume("db").size.get() {
        site.world.ok(Body::ResizeVolume(proto::ResizeVolume { name: "db".into(), size_bytes }));
        return;
    }
    let targets = vec![proto::CutTarget { volume: "db".into(), name: String::new() }];
    let options = Some(proto::CutOptions { size_bytes, discard_data: true, ..Default::default() });
    site.world.ok(Body::BeginCut(proto::BeginCut { purpose: proto::CutPurpose::Shrink.into(), targets, options }));
    site.end_barrier();
}
