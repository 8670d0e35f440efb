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

use pflex_common::{certificate::ProcessRole, net::tls_context::TlsMode};

/// A process that has not polled the leader for its TLS stage for this long counts as down.
const POLL_TIMEOUT: Duration = Duration::from_secs(15);
/// The operator's request for a TLS migration expires unless it is repeated within this time.
const REQUEST_TTL: Duration = Duration::from_secs(10);
/// The maximum number of web consoles tracked for the TLS migration; a cluster usually has one or two.
const MAX_CONSOLES: usize = 64;

/// How far a process has moved in the migration from plain text (`None`) to TLS.
pub(crate) type Stage = Option<TlsMode>;

/// A process that takes part in the TLS migration.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Process {
    /// An MDM, SDS or SDC that takes part in the TLS migration, by kind and id.
    Member(ProcessRole, u64),
    /// A web console in the TLS migration, by name. Consoles only read, and may come and go at any time.
    Console(String),
}

/// The requested direction of the TLS migration: to TLS, or back to plain text.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Direction {
    On,
    Off,
}

/// The range between a process's reported TLS stage and the stage that it was sent. It may be at either, because the
/// leader's reply may be in flight.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StageReport {
    pub(crate) lowest: Stage,
    pub(crate) highest: Stage,
    /// The process's configuration fixes its TLS stage, so the migration cannot change it.
    pub(crate) is_pinned: bool,
    at: Instant,
}

/// The TLS stage to which processes should advance or roll back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum TargetStage {
    Up(Stage),
    Down(Stage),
}

/// The TLS migration state of one leader term.
#[derive(Debug, Default)]
pub(crate) struct TlsMigration {
    term: u64,
    reports: BTreeMap<Process, StageReport>,
    target: Option<(TargetStage, Instant)>,
}

impl TlsMigration {
    /// Resets the state if the term changed, because another leader may have sent the processes other TLS stages since.
    pub(crate) fn in_term(&mut self, term: u64) -> &mut Self {
        if self.term != term {
            *self = Self { term, ..Self::default() };
        }
        self
    }

    /// Records a process's reported TLS stage and returns the stage that it should adopt. `leader` is this MDM.
    pub(crate) fn report_stage(
        &mut self,
        sender: Process,
        stage: Stage,
        is_pinned: bool,
        leader: &Process,
        now: Instant,
    ) -> Stage {
        let next_stage = if is_pinned { stage } else { self.next_stage_for(stage, leader, now) };
        let is_new_console = matches!(sender, Process::Console(_)) && !self.reports.contains_key(&sender);
        if is_new_console {
            self.reports.retain(|known, report| matches!(known, Process::Member(..)) || !report.is_expired(now));
            if self.reports.keys().filter(|known| matches!(known, Process::Console(_))).count() >= MAX_CONSOLES {
                return stage;
            }
        }
        let report =
            StageReport { lowest: min(stage, next_stage), highest: max(stage, next_stage), is_pinned, at: now };
        self.reports.insert(sender, report);
        next_stage
    }

    fn next_stage_for(&self, stage: Stage, leader: &Process, now: Instant) -> Stage {
        match self.current_target(now) {
            Some(TargetStage::Up(to)) => max(stage, to),
            Some(TargetStage::Down(to)) => min(stage, to),
            // With no TLS migration running, a process that was offline catches up to the leader's stage. That stage
            // was safe for the leader, so it is safe for all.
            None => match self.reports.get(leader).filter(|leader| !leader.is_pinned) {
                Some(leader) => max(stage, leader.lowest),
                None => stage,
            },
        }
    }

    /// Sets the next target TLS stage, one step beyond the slowest of `all`. A process that does not poll, or whose
    /// configuration fixes its stage, blocks the others.
    pub(crate) fn request<'a>(&mut self, direction: Direction, all: impl Iterator<Item = &'a Process>, now: Instant) {
        let reports: Option<Vec<StageReport>> = all.map(|process| self.latest_report(process, now)).collect();
        let target = reports.and_then(|reports| match direction {
            Direction::On => {
                reports.iter().map(|report| report.lowest).min().map(|lowest| TargetStage::Up(next_stage(lowest)))
            }
            Direction::Off => reports
                .iter()
                .map(|report| report.highest)
                .max()
                .map(|highest| TargetStage::Down(previous_stage(highest))),
        });
        self.target = target.map(|target| (target, now));
    }

    /// Returns a process's latest report of its TLS stage, or `None` if there is no recent one.
    pub(crate) fn latest_report(&self, process: &Process, now: Instant) -> Option<StageReport> {
        self.reports.get(process).copied().filter(|report| !report.is_expired(now))
    }

    /// Returns the web consoles that have polled for their TLS stage recently.
    pub(crate) fn consoles(&self, now: Instant) -> impl Iterator<Item = &Process> {
        let recent = self.reports.iter().filter(move |(_, report)| !report.is_expired(now));
        recent.map(|(process, _)| process).filter(|process| matches!(process, Process::Console(_)))
    }

    /// Returns whether a TLS migration is running, during which processes poll more often.
    pub(crate) fn is_running(&self, now: Instant) -> bool {
        self.current_target(now).is_some()
    }

    fn current_target(&self, now: Instant) -> Option<TargetStage> {
        self.target.filter(|(_, at)| now.saturating_duration_since(*at) < REQUEST_TTL).map(|(target, _)| target)
    }
}

impl StageReport {
    /// Returns how long ago a process reported its stage in the TLS migration.
    pub(crate) fn age(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.at)
    }

    fn is_expired(&self, now: Instant) -> bool {
        self.age(now) >= POLL_TIMEOUT
    }
}

const fn next_stage(stage: Stage) -> Stage {
    match stage {
        None => Some(TlsMode::Accept),
        Some(TlsMode::Accept) => Some(TlsMode::Use),
        Some(TlsMode::Use | TlsMode::Require) => Some(TlsMode::Require),
    }
}

const fn previous_stage(stage: Stage) -> Stage {
    match stage {
        None | Some(TlsMode::Accept) => None,
        Some(TlsMode::Use) => Some(TlsMode::Accept),
        Some(TlsMode::Require) => Some(TlsMode::Use),
    }
}

#[cfg(test)]
mod tests {
    use pflex_mdm_core::test_seeds::{Seeds, rng};
    use rand::RngExt as _;
    use rand_chacha::ChaCha8Rng;

    use super::*;

    const PROCESSES: usize = 5;

    fn process(number: usize) -> Process {
        Process::Member(ProcessRole::Sds, number as u64)
    }

    /// A simulated cluster with changing leaders and random requests to migrate to or from TLS.
    struct Cluster {
        now: Instant,
        /// The processes' persisted TLS stages, which survive a restart.
        stages: [Stage; PROCESSES],
        down: [bool; PROCESSES],
        /// The TLS migration state that each process uses while it is the leader.
        migrations: [TlsMigration; PROCESSES],
        leader: usize,
        term: u64,
        direction: Option<Direction>,
        /// A planted bug: a restarted process loses its TLS stage.
        loses_stage: bool,
    }

    impl Cluster {
        fn new(loses_stage: bool) -> Self {
            let stages = [None; PROCESSES];
            let down = [false; PROCESSES];
            let migrations = std::array::from_fn(|_| TlsMigration::default());
            let now = Instant::now();
            Self { now, stages, down, migrations, leader: 0, term: 1, direction: None, loses_stage }
        }

        fn step(&mut self, rng: &mut ChaCha8Rng) {
            self.now += Duration::from_millis(rng.random_range(0..3_000));
            let leader = process(self.leader);
            let sender = rng.random_range(0..PROCESSES);
            let known = self.migrations[self.leader].in_term(self.term);
            match rng.random_range(0..100) {
                0..70 if !self.down[sender] => {
                    let next_stage = known.report_stage(process(sender), self.stages[sender], false, &leader, self.now);
                    // The leader's reply with the next TLS stage may be lost.
                    if rng.random_bool(0.8) {
                        self.stages[sender] = next_stage;
                    }
                }
                70..90 => {
                    let all: Vec<_> = (0..PROCESSES).map(process).collect();
                    if let Some(direction) = self.direction {
                        known.request(direction, all.iter(), self.now);
                    }
                }
                90..93 => {
                    self.direction =
                        [None, Some(Direction::On), Some(Direction::On), Some(Direction::Off)][rng.random_range(0..4)]
                }
                93..96 => (self.leader, self.term) = (sender, self.term + 1),
                96..98 => self.down[sender] = true,
                98..100 => {
                    self.down = [false; PROCESSES];
                    if self.loses_stage {
                        self.stages[sender] = None;
                    }
                }
                _ => {}
            }
        }

        /// Finds two TLS stages in use such that a process at the first cannot connect to one at the second.
        fn incompatible_stages(&self) -> Option<(Stage, Stage)> {
            let fails = |from: Stage, to: Stage| match from {
                None | Some(TlsMode::Accept) => to == Some(TlsMode::Require),
                Some(TlsMode::Use | TlsMode::Require) => to.is_none(),
            };
            let pairs = self.stages.iter().flat_map(|from| self.stages.iter().map(move |to| (*from, *to)));
            pairs.into_iter().find(|(from, to)| fails(*from, *to))
        }
    }

    #[test]
    fn processes_are_always_at_compatible_stages() {
        let mut secured = 0;
        for seed in Seeds::half_fixed(300) {
            let mut rng = rng(seed);
            let mut cluster = Cluster::new(false);
            for step in 0..600 {
                cluster.step(&mut rng);
                assert_eq!(cluster.incompatible_stages(), None, "seed {seed}, step {step}: {:?}", cluster.stages);
                secured += usize::from(cluster.stages == [Some(TlsMode::Require); PROCESSES]);
            }
        }
        assert!(secured > 0 || pflex_proto::test_seed::seed_from_env().is_some(), "no migration ever completed");
    }

    #[test]
    fn a_process_that_loses_its_stage_is_detected() {
        let notices = |seed| {
            let mut rng = rng(seed);
            let mut cluster = Cluster::new(true);
            (0..600).any(|_| {
                cluster.step(&mut rng);
                cluster.incompatible_stages().is_some()
            })
        };
        assert!((0..100).any(notices));
    }

    #[test]
    fn a_down_or_pinned_process_blocks_the_migration() {
        let now = Instant::now();
        let leader = process(0);
        let accept = Some(TlsMode::Accept);
        let later = now + POLL_TIMEOUT;
        let mut migration = TlsMigration::default();
        let all = [process(0), process(1)];
        migration.report_stage(process(0), None, false, &leader, now);
        migration.request(Direction::On, all.iter(), now);
        assert_eq!(
            migration.report_stage(process(0), None, false, &leader, now),
            None,
            "the other process has not reported yet"
        );
        migration.report_stage(process(1), None, false, &leader, now);
        migration.request(Direction::On, all.iter(), now);
        assert_eq!(migration.report_stage(process(0), None, false, &leader, now), accept);
        assert_eq!(
            migration.report_stage(process(1), None, true, &leader, now),
            None,
            "the stage is pinned by configuration"
        );
        migration.request(Direction::On, all.iter(), now);
        assert_eq!(migration.report_stage(process(0), accept, false, &leader, now), accept);
        assert!(
            migration.latest_report(&process(1), now).is_some()
                && migration.latest_report(&process(1), later).is_none()
        );
        assert_eq!(migration.in_term(7).report_stage(process(0), accept, false, &leader, now), accept);
        assert!(migration.latest_report(&process(1), now).is_none(), "a new term discards earlier reports");
    }

    #[test]
    fn tracked_consoles_expire_and_are_bounded() {
        let now = Instant::now();
        let leader = process(0);
        let mut migration = TlsMigration::default();
        for number in 0..MAX_CONSOLES + 9 {
            migration.report_stage(Process::Console(number.to_string()), None, false, &leader, now);
        }
        assert_eq!(migration.consoles(now).count(), MAX_CONSOLES);
        migration.report_stage(Process::Console("late".into()), None, false, &leader, now + POLL_TIMEOUT);
        assert_eq!(migration.consoles(now + POLL_TIMEOUT).count(), 1);
    }
}
