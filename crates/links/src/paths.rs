//! Chooses among the network paths to one port of a peer.
//!
//! All paths are probed in rounds. A path is faulty only while another one does better, so a dead host, a stopped
//! process or a pause of this process blames no path. A path that has recovered is avoided for a while, and for longer
//! each time.
//!
//! Unless a verdict is pending, the peers of a process take turns, so that the cost does not grow with their number.

use std::time::Duration;

use crate::{Outcome, State, meter::Meter};

/// The time between two calls of [`Paths::tick`]. A path is left after it has missed three rounds, before an election
/// (0.8 s) or an eviction (1 s).
pub const ROUND: Duration = Duration::from_millis(100);
/// The rounds that decide, as bits; the lowest is the newest.
const RECENT: u8 = 0b111;
/// The interval between probes with a full-sized packet, in rounds.
const LARGE_ROUNDS: u64 = 5;
/// The same interval as a time, for peers whose rounds are far apart.
const LARGE_INTERVAL: Duration = Duration::from_secs(2);
/// A lossy path is probed often again after this many answers in a row, and has recovered after that many.
const PROMISING_AFTER: u32 = 10;
const RECOVERED_AFTER: u32 = 40;
/// With more peers, several have their turn together.
const MAX_TURNS: usize = 50;
/// Bounds the rounds of a process that probes all its peers at once.
const ROUND_GAP: Duration = Duration::from_millis(5);
/// How long a path is avoided after its first fault, and at most.
const MIN_HOLD: Duration = Duration::from_secs(5);
const MAX_HOLD: Duration = Duration::from_secs(300);
/// A fault after this long counts as a first one.
const FORGET_AFTER: Duration = Duration::from_secs(600);
/// After a longer break, as between two connections, the earlier rounds say nothing about the paths.
const MAX_GAP: Duration = Duration::from_secs(5);

/// The paths to one port.
#[derive(Debug)]
pub struct Paths {
    paths: Vec<Path>,
    round: u64,
    last_tick: Option<Duration>,
    last_round: Option<Duration>,
    last_large: Duration,
}

/// A probe to send now.
#[derive(Clone, Copy, Debug)]
pub struct PathProbe {
    /// The index of the path.
    pub path: usize,
    /// Whether to send a full-sized packet too.
    pub is_large: bool,
    round: u64,
    sent_at: Duration,
}

/// Whether a connection should stay on its path.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Placement {
    /// No path suits it better.
    Right,
    /// Its path works, but it belongs on another one.
    Misplaced,
    /// Its path has a fault, and another one is better.
    Faulty,
}

#[derive(Debug, Default)]
struct Path {
    /// The other paths are fallbacks, which are probed only when they may be needed.
    is_preferred: bool,
    meter: Meter,
    asked: u8,
    answered: u8,
    /// The answers since the last lost probe.
    streak: u32,
    /// A verdict of loss or of dropped large packets. The meter would forget it, because turns give too few probes.
    partial: Option<State>,
    fault: Option<Fault>,
}

#[derive(Clone, Copy, Debug)]
struct Fault {
    /// [`State::Good`] once the path has recovered.
    state: State,
    since: Duration,
    last_seen: Duration,
    hold: Duration,
}

impl Paths {
    /// Creates paths that all work. Each item says whether that path is preferred.
    pub fn new(preferred: impl IntoIterator<Item = bool>) -> Self {
        let paths = preferred.into_iter().map(|is_preferred| Path { is_preferred, ..Path::default() }).collect();
        Self { paths, round: 0, last_tick: None, last_round: None, last_large: Duration::ZERO }
    }

    /// Returns for each peer of a process whether a round is due, at most every `shortest`. A switch or a card affects
    /// many peers, so all are probed while one of them awaits a verdict. Each peer is paired with the time of its last
    /// data, if its silence since then is suspect.
    pub fn turns(now: Duration, peers: &[(&Self, Option<Duration>)], shortest: Duration) -> Vec<bool> {
        let is_alarmed = peers.iter().any(|(peer, _)| peer.is_unsettled(now));
        let interval = shortest.max(ROUND_GAP * peers.len() as u32);
        let mut longest_ago = Vec::from_iter(0..peers.len());
        longest_ago.sort_by_key(|index| peers[*index].0.last_round);
        longest_ago.truncate(peers.len().div_ceil(MAX_TURNS));
        let is_due = |(index, (peer, silent_since)): (usize, &(&Self, Option<Duration>))| {
            let is_wanted = is_alarmed || *silent_since > peer.last_round || peer.may_have_recovered();
            // The caller's timer is not exact.
            let has_rested = peer.last_round.is_none_or(|last| now + ROUND / 2 >= last + interval);
            has_rested && (is_wanted || longest_ago.contains(&index))
        };
        peers.iter().enumerate().map(is_due).collect()
    }

    /// Judges the rounds so far, and returns the probes of the next one if that is due or a verdict is pending.
    /// `is_used` says whether a path carries a connection.
    pub fn tick(&mut self, now: Duration, is_due: bool, is_used: impl Fn(usize) -> bool) -> Vec<PathProbe> {
        if self.last_tick.is_some_and(|last| now > last + MAX_GAP) {
            *self = Self {
                round: self.round + u64::from(u8::BITS),
                ..Self::new(self.paths.iter().map(|path| path.is_preferred))
            };
        }
        self.last_tick = Some(now);
        self.judge(now);
        if !is_due && !self.is_unsettled(now) {
            return Vec::new();
        }
        self.round += 1;
        self.last_round = Some(now);
        let has_large = self.round.is_multiple_of(LARGE_ROUNDS) || now >= self.last_large + LARGE_INTERVAL;
        if has_large {
            self.last_large = now;
        }
        let is_sound = |path: &Path| {
            path.is_preferred && !path.missed_last() && !path.is_avoided(now) && path.state() == State::Good
        };
        let needs_fallback = !self.paths.iter().any(is_sound);
        let mut probes = Vec::new();
        for (index, path) in self.paths.iter_mut().enumerate() {
            let is_asked = path.is_preferred || needs_fallback || is_used(index);
            let is_large_due = has_large || path.meter.lacks_large();
            let probe = PathProbe { path: index, is_large: false, round: self.round, sent_at: now };
            probes.extend(is_asked.then_some(probe));
            // A large probe is a second one, because its result may take half a second.
            if is_asked && is_large_due && path.answered & 1 == 1 {
                probes.push(PathProbe { is_large: true, ..probe });
            }
            path.asked = path.asked << 1 | u8::from(is_asked);
            path.answered <<= 1;
        }
        probes
    }

    /// Records a probe's result.
    pub fn record(&mut self, now: Duration, probe: PathProbe, outcome: Outcome) {
        let (Some(path), Some(age)) = (self.paths.get_mut(probe.path), self.round.checked_sub(probe.round)) else {
            return;
        };
        path.meter.record(now, probe.sent_at, outcome);
        path.streak = if outcome == Outcome::Lost { 0 } else { path.streak.saturating_add(1) };
        if outcome.rtt().is_some() && age < u8::BITS.into() {
            path.answered |= 1 << age;
        }
    }

    /// Returns the paths in the order in which to try them. Consecutive lanes begin with different paths.
    pub fn order(&self, now: Duration, lane: usize) -> Vec<usize> {
        let rank = |index: usize| self.paths[index].rank(now);
        let mut order = Vec::from_iter(0..self.paths.len());
        order.sort_by_key(|index| rank(*index));
        let best = order.iter().take_while(|index| rank(**index) == rank(order[0])).count();
        order[..best].rotate_left(lane % best.max(1));
        order
    }

    /// Judges a connection on `path`. One without a lane may use any of the best paths.
    pub fn placement(&self, now: Duration, path: usize, lane: Option<usize>) -> Placement {
        let best = self.order(now, lane.unwrap_or_default())[0];
        match self.paths[path].rank(now) > self.paths[best].rank(now) {
            true if self.paths[path].has_fault() => Placement::Faulty,
            true => Placement::Misplaced,
            false if lane.is_some() && path != best => Placement::Misplaced,
            false => Placement::Right,
        }
    }

    /// Returns whether a path is in use or being considered.
    pub fn is_candidate(&self, path: usize) -> bool {
        self.paths[path].is_preferred || self.paths[path].asked & 1 == 1
    }

    /// Returns the best path if all lose packets and one still answers. A connection then suffers that path's loss, which
    /// a probe on all paths at once would hide.
    pub fn least_lossy(&self, now: Duration) -> Option<usize> {
        let candidates = || (0..self.paths.len()).filter(|index| self.is_candidate(*index));
        let is_current = self.last_tick.is_some_and(|last| now <= last + MAX_GAP);
        if !is_current || !candidates().all(|index| self.paths[index].is_losing(now)) {
            return None;
        }
        let answering = candidates().filter(|index| self.paths[*index].state() != State::Down);
        answering.min_by_key(|index| self.paths[*index].meter.lost_percent())
    }

    /// Returns the preferred paths that are avoided while another one works, each with its state and the time of its
    /// fault. The state is [`State::Good`] for a path that has recovered.
    pub fn avoided(&self, now: Duration) -> impl Iterator<Item = (usize, State, Duration)> {
        self.paths.iter().enumerate().filter_map(move |(index, path)| {
            let fault = path.fault.filter(|_| path.is_preferred && path.is_avoided(now))?;
            let is_used_instead = |other: &Path| match fault.state {
                State::Good => other.state() == State::Good && other.rank(now) < path.rank(now),
                State::Lossy | State::DropsLarge | State::Down => other.works(),
            };
            self.others(index).any(is_used_instead).then_some((index, fault.state, fault.since))
        })
    }

    fn judge(&mut self, now: Duration) {
        self.paths.iter_mut().for_each(Path::keep_partial_verdict);
        for index in 0..self.paths.len() {
            let state = self.paths[index].state();
            let is_worse = self.others(index).any(|other| other.works() && other.state() < state);
            let fault = &mut self.paths[index].fault;
            *fault = match fault.filter(|fault| now < fault.last_seen + FORGET_AFTER) {
                Some(fault) if state == State::Good => Some(Fault { state, ..fault }),
                Some(fault) if fault.state != State::Good => Some(Fault { state, last_seen: now, ..fault }),
                before if is_worse => {
                    let hold = before.map_or(MIN_HOLD, |fault| MAX_HOLD.min(fault.hold * 2));
                    Some(Fault { state, since: now, last_seen: now, hold })
                }
                before => before,
            };
        }
    }

    /// Whether a path loses probes, has no verdict yet, and another one may be better.
    fn is_unsettled(&self, now: Duration) -> bool {
        self.paths.iter().enumerate().any(|(index, path)| {
            let is_troubled = path.missed_last() || (path.asked & 1 == 1 && path.meter.is_troubled(now));
            let has_verdict = path.has_fault() || path.partial.is_some();
            is_troubled && !has_verdict && self.others(index).any(|other| !other.missed_last())
        })
    }

    fn may_have_recovered(&self) -> bool {
        self.paths.iter().any(|path| path.partial == Some(State::Lossy) && path.streak >= PROMISING_AFTER)
    }

    fn others(&self, index: usize) -> impl Iterator<Item = &Path> {
        self.paths.iter().enumerate().filter(move |(other, _)| *other != index).map(|(_, path)| path)
    }
}

impl Path {
    fn state(&self) -> State {
        let is_silent = self.asked & RECENT == RECENT && self.answered & RECENT == 0;
        if is_silent { State::Down } else { self.meter.state().max(self.partial.unwrap_or(State::Good)) }
    }

    fn keep_partial_verdict(&mut self) {
        self.partial = match (self.meter.state(), self.partial) {
            (seen @ (State::Lossy | State::DropsLarge), _) => Some(seen),
            (_, Some(State::Lossy)) if self.streak < RECOVERED_AFTER => self.partial,
            (_, Some(State::DropsLarge)) if self.meter.lacks_large() => self.partial,
            (State::Good | State::Down, _) => None,
        };
    }

    fn is_losing(&self, now: Duration) -> bool {
        self.partial.is_some() || self.meter.is_troubled(now)
    }

    /// It takes two answers in a row, because an outage of all paths may begin and end between the probes of a round.
    const fn works(&self) -> bool {
        self.answered & 0b011 == 0b011 || self.answered & 0b110 == 0b110
    }

    const fn missed_last(&self) -> bool {
        self.asked & !self.answered & 1 == 1
    }

    fn has_fault(&self) -> bool {
        self.fault.is_some_and(|fault| fault.state != State::Good)
    }

    fn is_avoided(&self, now: Duration) -> bool {
        self.has_fault() || self.fault.is_some_and(|fault| now < fault.last_seen + fault.hold)
    }

    /// A fallback counts only once it has answered.
    fn rank(&self, now: Duration) -> Rank {
        let state = self.fault.map_or(State::Good, |fault| fault.state);
        let state = if self.is_preferred || self.works() { state } else { State::Down };
        Rank { state, is_avoided: self.is_avoided(now), is_fallback: !self.is_preferred }
    }
}

/// Orders paths from the best to the worst.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    state: State,
    is_avoided: bool,
    is_fallback: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PROBE_TIMEOUT;

    const RTT: Duration = Duration::from_millis(1);
    const DOWN: fn(u64) -> State = |_| State::Down;
    const GOOD: fn(u64) -> State = |_| State::Good;

    struct Network {
        paths: Paths,
        now: Duration,
        interval: Duration,
        /// The results that arrive later, with their times.
        pending: Vec<(Duration, PathProbe, Outcome)>,
        sent: Vec<usize>,
    }

    impl Network {
        fn new(preferred: &[bool], interval: Duration) -> Self {
            let paths = Paths::new(preferred.iter().copied());
            let sent = vec![0; preferred.len()];
            let mut network = Self { paths, now: Duration::ZERO, interval, pending: Vec::new(), sent };
            network.run(20, &[GOOD; 4]);
            network
        }

        /// Each path has a state by round.
        fn run(&mut self, ticks: u32, states: &[fn(u64) -> State]) {
            for _ in 0..ticks {
                let now = self.now;
                for (at, probe, outcome) in self.pending.extract_if(.., |(at, ..)| *at <= now) {
                    self.paths.record(at, probe, outcome);
                }
                let is_due = Paths::turns(now, &[(&self.paths, None)], self.interval)[0];
                for probe in self.paths.tick(now, is_due, |_| false) {
                    self.sent[probe.path] += 1;
                    let (after, outcome) = match (states[probe.path](probe.round), probe.is_large) {
                        (State::Down | State::Lossy, _) => (PROBE_TIMEOUT, Outcome::Lost),
                        (State::DropsLarge, true) => (PROBE_TIMEOUT, Outcome::LargeLost(RTT)),
                        (State::Good, true) => (RTT, Outcome::LargeAnswered(RTT)),
                        (State::Good | State::DropsLarge, false) => (RTT, Outcome::Answered(RTT)),
                    };
                    self.pending.push((now + after, probe, outcome));
                }
                self.now += ROUND;
            }
        }

        /// Returns after how many ticks a connection on the first path is judged so.
        fn until(&mut self, placement: Placement, states: &[fn(u64) -> State]) -> u32 {
            let is_reached = |_: &u32| {
                self.run(1, states);
                self.paths.placement(self.now, 0, Some(0)) == placement
            };
            (1..4_000).find(is_reached).unwrap()
        }

        fn avoided(&self) -> Vec<(usize, State)> {
            self.paths.avoided(self.now).map(|(path, state, _)| (path, state)).collect()
        }

        fn first_choices(&self) -> Vec<usize> {
            (0..4).map(|lane| self.paths.order(self.now, lane)[0]).collect()
        }
    }

    #[test]
    fn each_fault_of_one_path_moves_its_connections_and_is_named() {
        let lossy: fn(u64) -> State = |round| if round.is_multiple_of(4) { State::Lossy } else { State::Good };
        let drops_large: fn(u64) -> State = |_| State::DropsLarge;
        for (fault, state, ticks) in
            [(DOWN, State::Down, 4), (lossy, State::Lossy, 30), (drops_large, State::DropsLarge, 20)]
        {
            for preferred in [[true, true], [true, false]] {
                let mut network = Network::new(&preferred, ROUND);
                assert!(network.until(Placement::Faulty, &[fault, GOOD]) <= ticks, "{state:?}");
                assert_eq!((network.avoided(), network.first_choices()), (vec![(0, state)], vec![1; 4]));
                assert!((50..160).contains(&network.until(Placement::Right, &[GOOD, GOOD])), "{state:?}");
                assert_eq!(network.avoided(), []);
            }
        }
    }

    #[test]
    fn peers_take_turns_until_one_misses_a_probe() {
        for count in [1, 7, 20] {
            let mut peers = Vec::from_iter((0..count).map(|_| Paths::new([true, true])));
            let mut now = Duration::ZERO;
            let mut tick = |peers: &mut [Paths], dead: Option<usize>| {
                now += ROUND;
                let due = Paths::turns(now, &Vec::from_iter(peers.iter().map(|paths| (paths, None))), ROUND);
                for (paths, is_due) in peers.iter_mut().zip(&due) {
                    for probe in paths.tick(now, *is_due, |_| false).into_iter().filter(|it| Some(it.path) != dead) {
                        paths.record(now, probe, Outcome::Answered(RTT));
                    }
                }
                let moved = peers.iter().filter(|paths| paths.placement(now, 0, None) == Placement::Faulty).count();
                (due.iter().filter(|is_due| **is_due).count(), moved)
            };
            assert!((0..3 * count).all(|_| tick(&mut peers, None) == (1, 0)));
            assert!(peers.iter().all(|paths| paths.round == 3));
            assert_eq!((0..5).map(|_| tick(&mut peers, Some(0))).last().unwrap().1, count);
            assert_eq!(tick(&mut peers, Some(0)), (1, count));
        }
    }

    #[test]
    fn a_peer_is_probed_out_of_turn_when_it_falls_silent() {
        let network = Network::new(&[true, true], ROUND);
        let unprobed = Paths::new([true, true]);
        let is_due = |it: &Network, silent| Paths::turns(it.now, &[(&it.paths, silent), (&unprobed, None)], ROUND)[0];
        assert!(!is_due(&network, None) && !is_due(&network, Some(network.now - 2 * ROUND)));
        assert!(is_due(&network, Some(network.now - ROUND / 2)));
    }

    /// Frequent probes of every peer behind a lossy switch would take the processor from the heartbeats.
    #[test]
    fn a_partial_fault_keeps_its_verdict_with_slow_rounds_until_it_ends() {
        let lossy: fn(u64) -> State = |round| if round.is_multiple_of(4) { State::Lossy } else { State::Good };
        for states in [[lossy, GOOD], [|_| State::DropsLarge, GOOD], [lossy, lossy]] {
            let mut network = Network::new(&[true, true], ROUND);
            network.run(300, &states);
            network.interval = 30 * ROUND;
            let verdict = network.paths.paths[0].state();
            let unprobed = Paths::new([true, true]);
            assert_ne!(verdict, State::Good);
            for _ in 0..600 {
                network.run(1, &states);
                assert_eq!(network.paths.paths[0].state(), verdict);
                assert!(!Paths::turns(network.now, &[(&network.paths, None), (&unprobed, None)], ROUND)[0]);
            }
            network.interval = ROUND;
            network.run(200, &[GOOD, GOOD]);
            assert_eq!((network.avoided(), network.paths.least_lossy(network.now)), (vec![], None));
        }
    }

    #[test]
    fn one_path_stands_for_the_link_only_while_all_lose_packets() {
        let often: fn(u64) -> State = |round| if round.is_multiple_of(3) { State::Lossy } else { State::Good };
        let rarely: fn(u64) -> State = |round| if round.is_multiple_of(7) { State::Lossy } else { State::Good };
        for (states, expected) in [
            ([often, rarely], Some(1)),
            ([rarely, often], Some(0)),
            ([DOWN, often], Some(1)),
            ([often, GOOD], None),
            ([DOWN, GOOD], None),
            ([DOWN, DOWN], None),
        ] {
            let mut network = Network::new(&[true, true], ROUND);
            network.run(20, &states);
            assert_eq!(network.paths.least_lossy(network.now), expected);
            assert_eq!(network.paths.least_lossy(network.now + 2 * MAX_GAP), None);
        }
    }

    #[test]
    fn a_fault_from_before_a_break_is_forgotten() {
        let mut network = Network::new(&[true, true], ROUND);
        network.run(10, &[DOWN, GOOD]);
        network.now += 2 * MAX_GAP;
        for _ in 0..10 {
            network.run(1, &[GOOD, GOOD]);
            assert_eq!(network.avoided(), []);
        }
    }

    #[test]
    fn lanes_share_the_paths_that_work() {
        let mut network = Network::new(&[true, true, true, false], ROUND);
        assert_eq!((network.first_choices(), network.sent[3]), (vec![0, 1, 2, 0], 0));
        network.run(10, &[GOOD, DOWN, GOOD, GOOD]);
        assert_eq!((network.first_choices(), network.sent[3]), (vec![0, 2, 0, 2], 0));
        assert_eq!(network.paths.placement(network.now, 2, None), Placement::Right);
    }

    #[test]
    fn an_outage_of_all_paths_blames_none_even_if_it_splits_a_round() {
        for ticks in 1..20 {
            let mut network = Network::new(&[true, true], ROUND);
            for (ticks, states) in [(1, [DOWN, GOOD]), (ticks, [DOWN, DOWN]), (1, [DOWN, GOOD]), (9, [GOOD, GOOD])] {
                for _ in 0..ticks {
                    network.run(1, &states);
                    assert_eq!((network.avoided(), network.first_choices()), (vec![], vec![0, 1, 0, 1]));
                }
            }
        }
    }

    #[test]
    fn a_flapping_path_is_avoided_longer_each_time_but_not_when_it_is_the_last() {
        let mut network = Network::new(&[true, true], ROUND);
        for seconds in [5, 10, 20, 40] {
            network.until(Placement::Faulty, &[DOWN, GOOD]);
            assert!(network.until(Placement::Right, &[GOOD, GOOD]).abs_diff(seconds * 10) <= 2);
        }
        network.until(Placement::Faulty, &[DOWN, GOOD]);
        assert!(network.until(Placement::Right, &[GOOD, DOWN]) <= 4);
    }

    #[test]
    fn slow_rounds_speed_up_only_until_the_verdict_and_an_unreachable_fallback_is_never_chosen() {
        let mut network = Network::new(&[true, true], 10 * ROUND);
        assert!(network.until(Placement::Faulty, &[DOWN, GOOD]) <= 14);
        let before = network.sent[0];
        network.run(100, &[DOWN, GOOD]);
        assert_eq!(network.sent[0] - before, 10);

        let mut network = Network::new(&[true, false], ROUND);
        network.run(30, &[DOWN, DOWN]);
        assert_eq!((network.avoided(), network.first_choices()), (vec![], vec![0; 4]));
    }
}
