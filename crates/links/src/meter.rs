//! Turns the recent probes of one link into a verdict.

use std::{collections::VecDeque, time::Duration};

use crate::{LinkEnd, Report, State};

/// A probe without an answer by then is lost. Below the second after which TCP would repeat it.
pub const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// Loss is measured over this time.
const WINDOW: Duration = Duration::from_secs(10);
/// A slow schedule keeps this many probes, however old.
const MIN_KEPT: usize = 4;
/// A link is down after this many lost probes in a row, if they span [`PROBE_TIMEOUT`].
const DOWN_AFTER: u32 = 3;
/// A lossy link has this many separate losses in the window. One outage, however long, is one loss.
const LOSSY_AFTER: usize = 5;
/// A probe crosses the link twice, so this is about 2 % of the packets.
const LOSSY_PERCENT: usize = 4;
/// How long a lost probe keeps a link under suspicion.
const TROUBLED_FOR: Duration = Duration::from_secs(3);

/// The result of one probe.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The peer's host answered after this time.
    Answered(Duration),
    /// The peer's host answered, and also acknowledged a full-sized packet.
    LargeAnswered(Duration),
    /// The peer's host answered, but did not acknowledge a full-sized packet.
    LargeLost(Duration),
    /// Nothing answered.
    Lost,
    /// No process listens, or a firewall rejects the connection.
    Refused,
}

impl Outcome {
    /// Returns the round-trip time, or `None` if no connection was made.
    pub const fn rtt(self) -> Option<Duration> {
        match self {
            Self::Answered(rtt) | Self::LargeAnswered(rtt) | Self::LargeLost(rtt) => Some(rtt),
            Self::Lost | Self::Refused => None,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Meter {
    /// In the order of sending.
    probes: VecDeque<(Duration, Outcome)>,
    /// When the first probe of the present outage was sent. It may have left the window.
    down_since: Option<Duration>,
}

impl Meter {
    pub(crate) fn record(&mut self, now: Duration, sent_at: Duration, outcome: Outcome) {
        let at = self.probes.partition_point(|(sent, _)| *sent <= sent_at);
        self.probes.insert(at, (sent_at, outcome));
        let unanswered = self.unanswered().last();
        let is_all = self.unanswered().count() == self.probes.len();
        self.down_since = unanswered.map(|first| self.down_since.filter(|_| is_all).map_or(first, |it| it.min(first)));
        while self.probes.len() > MIN_KEPT && now.saturating_sub(self.probes[0].0) > WINDOW {
            self.probes.pop_front();
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.probes.is_empty()
    }

    pub(crate) fn is_down(&self) -> bool {
        let span = self.down_since.zip(self.unanswered().next()).map(|(first, last)| last.saturating_sub(first));
        span >= Some(PROBE_TIMEOUT) && self.unanswered().nth(DOWN_AFTER as usize - 1).is_some()
    }

    pub(crate) fn is_troubled(&self, now: Duration) -> bool {
        let mut recent = self.probes.iter().rev().take_while(|(sent, _)| now.saturating_sub(*sent) < TROUBLED_FOR);
        self.down_since.is_some() || self.lacks_large() || recent.any(|(_, it)| *it == Outcome::Lost)
    }

    pub(crate) fn has_lost_any(&self) -> bool {
        self.probes.iter().any(|(_, outcome)| *outcome == Outcome::Lost)
    }

    pub(crate) fn lost_percent(&self) -> usize {
        100 * self.probes.iter().filter(|(_, outcome)| outcome.rtt().is_none()).count() / self.probes.len().max(1)
    }

    pub(crate) fn has_failed_any(&self) -> bool {
        self.probes.iter().any(|(_, outcome)| !matches!(outcome, Outcome::Answered(_) | Outcome::LargeAnswered(_)))
    }

    /// Whether the last full-sized packet was lost.
    pub(crate) fn lacks_large(&self) -> bool {
        self.lost_large().next().is_some()
    }

    pub(crate) fn report(&self, now: Duration, peer: LinkEnd) -> Report {
        let mut rtts: Vec<_> = self.probes.iter().filter_map(|(_, outcome)| outcome.rtt()).collect();
        rtts.sort_unstable();
        let (state, since) = self.verdict().unwrap_or((State::Good, now));
        Report {
            peer,
            state,
            age: now.saturating_sub(since),
            idle: self.probes.back().map_or(Duration::ZERO, |(sent, _)| now.saturating_sub(*sent)),
            is_troubled: self.is_troubled(now),
            probes: self.probes.len() as u32,
            lost: (self.probes.len() - rtts.len()) as u32,
            rtt: rtts.get(rtts.len() / 2).copied(),
        }
    }

    pub(crate) fn state(&self) -> State {
        self.verdict().map_or(State::Good, |(state, _)| state)
    }

    /// Returns the link's fault, and when it began.
    fn verdict(&self) -> Option<(State, Duration)> {
        if self.is_down() {
            return Some((State::Down, self.down_since?));
        }
        let lost = || self.probes.iter().filter(|(_, outcome)| *outcome == Outcome::Lost);
        let steps = self.probes.iter().zip(self.probes.iter().skip(1));
        let is_new_loss = |(before, after): &(&(Duration, Outcome), &(Duration, Outcome))| {
            before.1 != Outcome::Lost && after.1 == Outcome::Lost
        };
        let has_many = steps.filter(is_new_loss).nth(LOSSY_AFTER - 1).is_some();
        if has_many && lost().count() * 100 >= self.probes.len() * LOSSY_PERCENT {
            return Some((State::Lossy, lost().next()?.0));
        }
        let since = self.lost_large().last().filter(|_| self.lost_large().count() >= DOWN_AFTER as usize)?;
        Some((State::DropsLarge, since))
    }

    /// Returns when the probes after the last answered one were sent, newest first.
    fn unanswered(&self) -> impl Iterator<Item = Duration> {
        self.probes.iter().rev().take_while(|(_, outcome)| outcome.rtt().is_none()).map(|(sent, _)| *sent)
    }

    /// Like [`unanswered`](Self::unanswered), for full-sized packets.
    fn lost_large(&self) -> impl Iterator<Item = Duration> {
        let since = self.probes.iter().rev().take_while(|(_, outcome)| !matches!(outcome, Outcome::LargeAnswered(_)));
        since.filter(|(_, outcome)| matches!(outcome, Outcome::LargeLost(_))).map(|(sent, _)| *sent)
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::ids::SdsId;

    use super::*;

    const RTT: Duration = Duration::from_micros(200);

    /// Reports on one probe every 50 ms.
    fn after(probes: u32, outcome: impl Fn(u32) -> Outcome) -> Report {
        let mut meter = Meter::default();
        let step = Duration::from_millis(50);
        (0..probes).for_each(|nth| meter.record(step * nth, step * nth, outcome(nth)));
        meter.report(step * probes, LinkEnd::Server(SdsId(1)))
    }

    fn lost_if(is_lost: bool) -> Outcome {
        if is_lost { Outcome::Lost } else { Outcome::Answered(RTT) }
    }

    #[test]
    fn an_outage_is_down_while_it_lasts_and_not_lossy_afterwards() {
        assert_eq!(after(25, |nth| lost_if(nth >= 20)).state, State::Good, "too short");
        let down = after(1_020, |nth| lost_if(nth >= 20));
        assert_eq!((down.state, down.age, down.rtt), (State::Down, Duration::from_secs(50), None));
        let healed = after(100, |nth| lost_if((20..99).contains(&nth)));
        assert_eq!((healed.state, healed.is_troubled, healed.lost, healed.rtt), (State::Good, true, 79, Some(RTT)));
        assert_eq!(after(40, |_| Outcome::Refused).state, State::Down);
    }

    #[test]
    fn a_link_is_lossy_from_four_percent_until_the_window_is_clean() {
        let state = |one_in| after(400, |nth| lost_if(nth % one_in == 1)).state;
        assert_eq!([3, 20, 30, 100].map(state), [State::Lossy, State::Lossy, State::Good, State::Good]);
        let healed = after(400, |nth| lost_if(nth < 200 && nth % 3 == 1));
        assert_eq!((healed.state, healed.is_troubled), (State::Good, false));
    }

    #[test]
    fn large_packets_count_as_dropped_until_one_passes() {
        let large = |passes: u32| {
            after(60, move |nth| match nth % 5 {
                0 if nth <= passes => Outcome::LargeAnswered(RTT),
                0 => Outcome::LargeLost(RTT),
                _ => Outcome::Answered(RTT),
            })
        };
        assert_eq!([0, 45, 55].map(|it| large(it).state), [State::DropsLarge, State::Good, State::Good]);
        assert_eq!([45, 55].map(|it| large(it).is_troubled), [true, false]);
    }

    #[test]
    fn a_late_timeout_does_not_hide_a_newer_answer() {
        let mut meter = Meter::default();
        let at = Duration::from_millis;
        meter.record(at(900), at(900), Outcome::Answered(RTT));
        [0, 250, 500, 750].into_iter().for_each(|sent| meter.record(at(1_250), at(sent), Outcome::Lost));
        assert!(!meter.is_down());
    }
}
