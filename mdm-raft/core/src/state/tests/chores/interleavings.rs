//! Any two chores at once, each abandoned at any step, while any machine may die.
//!
//! The oracle knows nothing of chores. It looks at the replicas and the machines, and it repairs only as an operator
//! would: it removes the dead machine, and runs the commands that the warnings print.

use std::collections::BTreeSet;

use rand::{Rng, RngExt as _};

use super::site::{NEW, Site};
use crate::{
    health::{Code, Severity},
    test_seeds::{Seeds, rng},
};

const MACHINES: u8 = 7;
const HOUR_MS: u64 = 3_600_000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Errand {
    Reboot,
    Remove,
    Upgrade,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bug {
    ForgottenTurnIsSilent,
    LeaderForgetsMdms,
    TurnIsNotAwaited,
}

#[derive(Debug)]
struct Operator {
    errand: Errand,
    machine: u8,
    begins: u32,
    /// From then on no command is run.
    leaves: u32,
    /// The number of commands that have succeeded.
    done: u32,
}

impl Operator {
    fn new(errand: Errand, random: &mut impl Rng) -> Self {
        let begins = random.random_range(0..8);
        let machine = random.random_range(1..=MACHINES);
        Self { errand, machine, begins, leaves: begins + random.random_range(1..12), done: 0 }
    }

    fn act(&mut self, site: &mut Site, dead: Option<u8>, bug: Option<Bug>) {
        let name = format!("s{}", self.machine);
        let is_done = match (self.errand, self.done) {
            (Errand::Reboot, 0) => {
                site.run(&format!("node maintenance enter {name}")).is_ok() || bug == Some(Bug::TurnIsNotAwaited)
            }
            (Errand::Reboot, 1 | 3) => {
                site.power(self.machine, self.done == 3 && dead != Some(self.machine));
                true
            }
            (Errand::Reboot, 2) => true,
            (Errand::Reboot, 4) => site.run(&format!("node maintenance exit {name}")).is_ok(),
            (Errand::Remove, 0) => site.run(&format!("node remove {name}")).is_ok(),
            (Errand::Upgrade, 0) => {
                site.machines.values_mut().for_each(|machine| machine.installed = NEW);
                site.run("cluster upgrade").is_ok()
            }
            _ => false,
        };
        self.done += u32::from(is_done);
    }
}

/// Returns the remedies that were needed.
fn simulate(seed: u64, bug: Option<Bug>) -> Result<BTreeSet<Code>, String> {
    let mut random = rng(seed);
    let mut site = Site::new(MACHINES);
    site.forgets_mdms = bug == Some(Bug::LeaderForgetsMdms);
    let id_of = |site: &Site, number: u8| site.node(&format!("s{number}")).and_then(|node| node.id);
    let ids: Vec<_> = (1..=MACHINES).map(|number| id_of(&site, number)).collect();
    let errands = [Errand::Reboot, Errand::Remove, Errand::Upgrade];
    let mut operators = [seed % 3, seed / 3 % 3].map(|at| Operator::new(errands[at as usize], &mut random));
    // A machine dies more often in a chore of its own.
    let victim = [operators[0].machine, random.random_range(1..=MACHINES)][random.random_range(0..2)];
    let dies = random.random_range(0..30);
    let mut dead = None;
    for second in 0..20 {
        if second == dies {
            dead = Some(victim);
            site.power(victim, false);
        }
        for operator in operators.iter_mut().filter(|it| (it.begins..it.leaves).contains(&second)) {
            operator.act(&mut site, dead, bug);
        }
        site.tick(random.random_bool(0.4));
        if dead.is_none() && (!site.has_quorum() || least_replicas(&site) < 2) {
            return Err(format!("IO or changes stop without any failure: {operators:?}"));
        }
    }

    (1..=MACHINES).for_each(|number| site.power(number, dead != Some(number)));
    let has_begun = |errand| operators.iter().filter(move |it| it.errand == errand && it.done > 0);
    let leaving: BTreeSet<_> = has_begun(Errand::Remove).map(|it| it.machine).chain(dead).collect();
    let release = has_begun(Errand::Upgrade).next().map(|_| NEW);
    let mut followed = BTreeSet::new();
    let mut verdict = Ok(());
    for _ in 0..8 {
        site.pass(25);
        verdict = judge(&site, &leaving, release);
        if verdict.is_ok() {
            let is_kept = |number: &u8| leaving.contains(number) || id_of(&site, *number) == ids[*number as usize - 1];
            assert!((1..=MACHINES).all(|it| is_kept(&it)) && site.world.reloaded() == site.world.state, "seed {seed}");
            return Ok(followed);
        }
        if let Some(dead) = dead {
            drop(site.run(&format!("node remove s{dead}")));
        }
        site.pass(1);
        site.world.now += HOUR_MS;
        for finding in site.findings().into_iter().filter(|it| it.severity > Severity::Info) {
            let text = finding.text();
            let first = text.split('`').nth(1).and_then(|command| command.strip_prefix("pflex "));
            let is_known = |command: &&str| command.starts_with("node ") || command.starts_with("cluster upgrade");
            let is_hidden = bug == Some(Bug::ForgottenTurnIsSilent) && finding.code == Code::MaintenanceOverdue;
            if first.filter(is_known).is_some_and(|command| !is_hidden && site.run(command).is_ok()) {
                followed.insert(finding.code);
            }
        }
    }
    verdict.map(|()| followed).map_err(|why| format!("{why}; {operators:?}, dead: {dead:?}"))
}

/// Returns the least number of in-sync replicas that a PG has on servers that run.
fn least_replicas(site: &Site) -> usize {
    let runs = |sds: u32| site.machines[&(sds as u8)].daemons.contains_key(&crate::state::model::Kind::Sds);
    let counts = site.world.state.all_pgs().map(|pg| pg.config.in_sync.iter().filter(|it| runs(it.sds.get())).count());
    counts.min().unwrap()
}

fn judge(site: &Site, leaving: &BTreeSet<u8>, release: Option<&str>) -> Result<(), String> {
    let is_left_over = |code| matches!(code, Code::NodeChore | Code::Upgrading | Code::ServerMaintenance);
    if let Some(finding) = site.findings().iter().find(|it| it.severity > Severity::Info || is_left_over(it.code)) {
        return Err(format!("{}: {}", finding.object, finding.text()));
    }
    let staying = site.machines.iter().filter(|(number, _)| !leaving.contains(number));
    let expected: Vec<_> = staying.clone().map(|(number, _)| format!("s{number} mdm{number}")).collect();
    let nodes = site.world.state.nodes().all(&site.quorum());
    let names = |node: &crate::state::Node| Vec::from_iter(node.daemons.iter().map(|it| it.name.as_str())).join(" ");
    let found: Vec<_> = nodes.iter().filter(|node| !node.is_in_maintenance).map(names).collect();
    if found != expected || site.world.state.nodes().records().count() != expected.len() {
        return Err(format!("the nodes are {found:?}"));
    }
    let mut running = staying.flat_map(|(_, machine)| machine.daemons.values());
    if running.any(|process| release.is_some_and(|release| process.release != release)) {
        return Err("a daemon runs the old release".into());
    }
    if least_replicas(site) < 3 { Err("replicas are missing".into()) } else { Ok(()) }
}

#[test]
fn the_printed_remedies_end_in_a_healthy_cluster() {
    let mut followed = BTreeSet::new();
    for seed in Seeds::half_fixed(108) {
        followed.extend(simulate(seed, None).unwrap_or_else(|why| panic!("seed {seed}: {why}")));
    }
    assert!(followed.contains(&Code::MaintenanceOverdue) && followed.contains(&Code::UpgradeStopped), "{followed:?}");
}

#[test]
fn the_oracle_finds_planted_bugs() {
    for (bug, words) in [
        (Bug::ForgottenTurnIsSilent, "in maintenance for more than"),
        (Bug::LeaderForgetsMdms, "mdm"),
        (Bug::TurnIsNotAwaited, "without any failure"),
    ] {
        // These seeds begin with two reboots, or with two removals.
        let mut seeds = (0..200).map(|n| 9 * n + if bug == Bug::LeaderForgetsMdms { 4 } else { 0 });
        assert!(seeds.any(|seed| simulate(seed, Some(bug)).is_err_and(|why| why.contains(words))), "{bug:?}");
    }
}
