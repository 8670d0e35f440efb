//! The leader's state machine for the online migration from plain text to TLS and back: tracks each process's stage and
//! decides its next one. Pure.
//!
//! **Invariant:** no process connects in a way that another rejects. So none uses TLS before all accept it, and none
//! requires it before all use it. A rollback takes the same steps in reverse.
//!
//! Nothing here is replicated. Each process persists its stage and reports it to every new leader, and the operator's
//! command keeps repeating the requested direction. If that command stops, all processes stay at their stage, which is
//! safe, and a later run continues from there.

use std::{
    cmp::{max, min},
    collections::BTreeMap,
    time::{Duration, Instant},
};

use pflex_common::{certificate::Part, net::identity::Encryption};

/// A process that has not polled for this long counts as down.
const SILENT: Duration = Duration::from_secs(15);
/// A migration request expires unless it is repeated within this time.
const WISHED: Duration = Duration::from_secs(10);
/// The maximum number of tracked consoles; a cluster usually has one or two.
const MAX_CONSOLES: usize = 64;

/// A process's TLS stage. `None` is plain text.
pub(super) type Stage = Option<Encryption>;

/// A process that takes part in the migration.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Process {
    /// A registered component, by kind and id.
    Member(Part, u64),
    /// A console, by name. Consoles only read, and may come and go at any time.
    Console(String),
}

/// The requested direction of the migration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Wish {
    On,
    Off,
}

/// The range between a process's reported stage and the stage that it was sent. It may be at either, because the reply
/// may be in flight.
#[derive(Clone, Copy, Debug)]
pub(super) struct Heard {
    pub(super) least: Stage,
    pub(super) most: Stage,
    /// The stage is pinned by the process's configuration.
    pub(super) configured: bool,
    at: Instant,
}

/// The stage to which processes should advance or roll back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Aim {
    Up(Stage),
    Down(Stage),
}

/// The migration state of one leader term.
#[derive(Debug, Default)]
pub(super) struct Switch {
    term: u64,
    heard: BTreeMap<Process, Heard>,
    aim: Option<(Aim, Instant)>,
}

impl Switch {
    /// Resets the state if the term changed, because another leader may have sent the processes other stages since.
    pub(super) fn in_term(&mut self, term: u64) -> &mut Self {
        if self.term != term {
            *self = Self { term, ..Self::default() };
        }
        self
    }

    /// Records a process's reported stage and returns the stage that it should adopt. `leader` is this MDM.
    pub(super) fn says(
        &mut self,
        who: Process,
        stage: Stage,
        configured: bool,
        leader: &Process,
        now: Instant,
    ) -> Stage {
        let told = if configured { stage } else { self.tells(stage, leader, now) };
        let is_new_console = matches!(who, Process::Console(_)) && !self.heard.contains_key(&who);
        if is_new_console {
            self.heard.retain(|known, heard| matches!(known, Process::Member(..)) || !heard.is_silent(now));
            if self.heard.keys().filter(|known| matches!(known, Process::Console(_))).count() >= MAX_CONSOLES {
                return stage;
            }
        }
        let heard = Heard { least: min(stage, told), most: max(stage, told), configured, at: now };
        self.heard.insert(who, heard);
        told
    }

    fn tells(&self, stage: Stage, leader: &Process, now: Instant) -> Stage {
        match self.aim(now) {
            Some(Aim::Up(to)) => max(stage, to),
            Some(Aim::Down(to)) => min(stage, to),
            // With no migration running, a process that was offline catches up to the leader's stage. That stage was
            // safe for the leader, so it is safe for all.
            None => match self.heard.get(leader).filter(|leader| !leader.configured) {
                Some(leader) => max(stage, leader.least),
                None => stage,
            },
        }
    }

    /// Sets the next target stage, one step beyond the slowest of `all`. A silent or pinned process blocks the others.
    pub(super) fn wishes<'a>(&mut self, wish: Wish, all: impl Iterator<Item = &'a Process>, now: Instant) {
        let heard: Option<Vec<Heard>> = all.map(|process| self.of(process, now)).collect();
        let aim = heard.and_then(|heard| match wish {
            Wish::On => heard.iter().map(|heard| heard.least).min().map(|least| Aim::Up(after(least))),
            Wish::Off => heard.iter().map(|heard| heard.most).max().map(|most| Aim::Down(before(most))),
        });
        self.aim = aim.map(|aim| (aim, now));
    }

    /// Returns a process's latest report, or `None` if there is no recent one.
    pub(super) fn of(&self, process: &Process, now: Instant) -> Option<Heard> {
        self.heard.get(process).copied().filter(|heard| !heard.is_silent(now))
    }

    /// Returns the consoles that have polled recently.
    pub(super) fn consoles(&self, now: Instant) -> impl Iterator<Item = &Process> {
        let here = self.heard.iter().filter(move |(_, heard)| !heard.is_silent(now));
        here.map(|(process, _)| process).filter(|process| matches!(process, Process::Console(_)))
    }

    /// Returns whether a migration is running, during which processes poll more often.
    pub(super) fn is_moving(&self, now: Instant) -> bool {
        self.aim(now).is_some()
    }

    fn aim(&self, now: Instant) -> Option<Aim> {
        self.aim.filter(|(_, at)| now.saturating_duration_since(*at) < WISHED).map(|(aim, _)| aim)
    }
}

impl Heard {
    /// Returns the age of the report.
    pub(super) fn age(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.at)
    }

    fn is_silent(&self, now: Instant) -> bool {
        self.age(now) >= SILENT
    }
}

const fn after(stage: Stage) -> Stage {
    match stage {
        None => Some(Encryption::Accept),
        Some(Encryption::Accept) => Some(Encryption::Use),
        Some(Encryption::Use | Encryption::Require) => Some(Encryption::Require),
    }
}

const fn before(stage: Stage) -> Stage {
    match stage {
        None | Some(Encryption::Accept) => None,
        Some(Encryption::Use) => Some(Encryption::Accept),
        Some(Encryption::Require) => Some(Encryption::Use),
    }
}

#[cfg(test)]
mod tests {
    use rand::RngExt as _;
    use rand_chacha::ChaCha8Rng;

    use super::*;
    use crate::testing::{Seeds, rng};

    const PROCESSES: usize = 5;

    fn process(number: usize) -> Process {
        Process::Member(Part::Sds, number as u64)
    }

    /// A simulated cluster with changing leaders and random migration requests.
    struct Cluster {
        now: Instant,
        /// The persisted stages, which survive a restart.
        stages: [Stage; PROCESSES],
        down: [bool; PROCESSES],
        /// Each process's state as leader.
        known: [Switch; PROCESSES],
        leader: usize,
        term: u64,
        wish: Option<Wish>,
        /// A planted bug: a restarted process loses its stage.
        forgets: bool,
    }

    impl Cluster {
        fn new(forgets: bool) -> Self {
            let (stages, down) = ([None; PROCESSES], [false; PROCESSES]);
            let (known, now) = (std::array::from_fn(|_| Switch::default()), Instant::now());
            Self { now, stages, down, known, leader: 0, term: 1, wish: None, forgets }
        }

        fn step(&mut self, rng: &mut ChaCha8Rng) {
            self.now += Duration::from_millis(rng.random_range(0..3_000));
            let (leader, who) = (process(self.leader), rng.random_range(0..PROCESSES));
            let known = self.known[self.leader].in_term(self.term);
            match rng.random_range(0..100) {
                0..70 if !self.down[who] => {
                    let told = known.says(process(who), self.stages[who], false, &leader, self.now);
                    // An answer may be lost.
                    if rng.random_bool(0.8) {
                        self.stages[who] = told;
                    }
                }
                70..90 => {
                    let all: Vec<_> = (0..PROCESSES).map(process).collect();
                    if let Some(wish) = self.wish {
                        known.wishes(wish, all.iter(), self.now);
                    }
                }
                90..93 => self.wish = [None, Some(Wish::On), Some(Wish::On), Some(Wish::Off)][rng.random_range(0..4)],
                93..96 => (self.leader, self.term) = (who, self.term + 1),
                96..98 => self.down[who] = true,
                98..100 => {
                    self.down = [false; PROCESSES];
                    if self.forgets {
                        self.stages[who] = None;
                    }
                }
                _ => {}
            }
        }

        /// Finds two stages in use such that a process at the first cannot connect to one at the second.
        fn strangers(&self) -> Option<(Stage, Stage)> {
            let fails = |from: Stage, to: Stage| match from {
                None | Some(Encryption::Accept) => to == Some(Encryption::Require),
                Some(Encryption::Use | Encryption::Require) => to.is_none(),
            };
            let pairs = self.stages.iter().flat_map(|from| self.stages.iter().map(move |to| (*from, *to)));
            pairs.into_iter().find(|(from, to)| fails(*from, *to))
        }
    }

    #[test]
    fn at_no_time_do_two_processes_fail_to_understand_one_another() {
        let mut secured = 0;
        for seed in Seeds::half_fixed(300) {
            let (mut rng, mut cluster) = (rng(seed), Cluster::new(false));
            for step in 0..600 {
                cluster.step(&mut rng);
                assert_eq!(cluster.strangers(), None, "seed {seed}, step {step}: {:?}", cluster.stages);
                secured += usize::from(cluster.stages == [Some(Encryption::Require); PROCESSES]);
            }
        }
        assert!(secured > 0 || pflex_proto::testing::seed_from_env().is_some(), "nobody ever arrived");
    }

    #[test]
    fn a_process_that_forgets_how_far_it_was_is_noticed() {
        let notices = |seed| {
            let (mut rng, mut cluster) = (rng(seed), Cluster::new(true));
            (0..600).any(|_| {
                cluster.step(&mut rng);
                cluster.strangers().is_some()
            })
        };
        assert!((0..100).any(notices));
    }

    #[test]
    fn who_is_silent_or_configured_to_stay_holds_up_the_others() {
        let (now, leader) = (Instant::now(), process(0));
        let (accept, later) = (Some(Encryption::Accept), now + SILENT);
        let mut switch = Switch::default();
        let all = [process(0), process(1)];
        switch.says(process(0), None, false, &leader, now);
        switch.wishes(Wish::On, all.iter(), now);
        assert_eq!(switch.says(process(0), None, false, &leader, now), None, "the other one has not said anything");
        switch.says(process(1), None, false, &leader, now);
        switch.wishes(Wish::On, all.iter(), now);
        assert_eq!(switch.says(process(0), None, false, &leader, now), accept);
        assert_eq!(switch.says(process(1), None, true, &leader, now), None, "its configuration says so");
        switch.wishes(Wish::On, all.iter(), now);
        assert_eq!(switch.says(process(0), accept, false, &leader, now), accept);
        assert!(switch.of(&process(1), now).is_some() && switch.of(&process(1), later).is_none());
        assert_eq!(switch.in_term(7).says(process(0), accept, false, &leader, now), accept);
        assert!(switch.of(&process(1), now).is_none(), "what another leader was told is worth nothing");
    }

    #[test]
    fn consoles_are_remembered_as_long_as_they_are_there_and_not_too_many() {
        let (now, leader, mut switch) = (Instant::now(), process(0), Switch::default());
        for number in 0..MAX_CONSOLES + 9 {
            switch.says(Process::Console(number.to_string()), None, false, &leader, now);
        }
        assert_eq!(switch.consoles(now).count(), MAX_CONSOLES);
        switch.says(Process::Console("late".into()), None, false, &leader, now + SILENT);
        assert_eq!(switch.consoles(now + SILENT).count(), 1);
    }
}
