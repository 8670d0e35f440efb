//! Decides when each volume's token is renewed. Time and randomness are arguments.
//!
//! Tokens of healthy volumes are renewed together, 15 s after they were issued. A token that an SDS refuses is replaced
//! immediately, without renewing the others. If it is refused soon after it was issued, it is replaced with exponential
//! backoff: the cause is then probably the server (its log time is ahead, or it cannot fetch a key), and a new token
//! every 100 ms would only fill the Raft log. The same backoff applies if the MDM issues no token for a volume. One
//! volume's failures do not affect the schedule of the others.

use std::collections::HashMap;
use std::time::Duration;

use pflex_proto::ids::VolumeId;
use tokio::time::Instant;

/// IO tokens are renewed at this age, plus or minus [`JITTER`]. They are valid for 60 s.
pub(super) const RENEW_AFTER: Duration = Duration::from_secs(15);
/// Keeps the clients of a cluster from all renewing their IO tokens at once.
const JITTER: Duration = Duration::from_secs(2);
/// Volumes whose IO token is due for renewal within this time join the current request, which realigns their schedules.
const COALESCE_WINDOW: Duration = Duration::from_secs(5);
/// Initial backoff before replacing an IO token that a server refused soon after it was issued. Doubles each time.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
/// Maximum backoff before replacing a refused IO token. Bounds how long IO keeps waiting after the cause of the
/// refusals is gone.
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// An IO token that a server refuses at this age or later is replaced immediately, and the backoff is reset.
const HEALTHY_AFTER: Duration = Duration::from_secs(10);
/// Maximum volumes per IO token request. The MDM accepts 16,384 per command, but such a batch would take too long.
pub(super) const MAX_BATCH: usize = 1024;

/// The IO token renewal state of one volume.
#[derive(Debug)]
struct Entry {
    due: Instant,
    /// The last renewal backoff; zero while servers accept the volume's IO token.
    backoff: Duration,
    /// When the current IO token was issued. `None` before the first token, or if the last request yielded none.
    issued: Option<Instant>,
    /// Whether a replacement is already scheduled because the IO token was refused or is missing.
    wanted: bool,
}

impl Entry {
    /// Doubles the backoff, and returns between 50 % and 100 % of it according to `random` (0 to 1).
    fn back_off(&mut self, random: f64) -> Duration {
        self.backoff = (self.backoff * 2).clamp(INITIAL_BACKOFF, MAX_BACKOFF);
        self.backoff.mul_f64(0.5 + random / 2.0)
    }
}

/// The IO token renewal schedule of all mapped volumes.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    entries: HashMap<VolumeId, Entry>,
}

impl Schedule {
    /// Adds a volume that has no IO token yet, so its request is due immediately.
    pub(super) fn add(&mut self, volume: VolumeId, now: Instant) {
        self.entries.entry(volume).or_insert(Entry { due: now, backoff: Duration::ZERO, issued: None, wanted: true });
    }

    /// Stops scheduling IO token renewals for an unmapped volume.
    pub(super) fn remove(&mut self, volume: VolumeId) {
        self.entries.remove(&volume);
    }

    /// Schedules the replacement of an IO token that a server refused. Every affected IO reports the refusal; only the
    /// first report counts.
    pub(super) fn schedule_replacement(&mut self, volume: VolumeId, now: Instant, random: f64) {
        let Some(entry) = self.entries.get_mut(&volume).filter(|entry| !entry.wanted) else { return };
        entry.wanted = true;
        match entry.issued {
            Some(issued) if now.duration_since(issued) < HEALTHY_AFTER => {
                entry.due = (issued + entry.back_off(random)).max(now);
            }
            Some(_) | None => (entry.due, entry.backoff) = (now, Duration::ZERO),
        }
    }

    /// Returns when the next IO token renewal is due, or `None` if there are no volumes.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.entries.values().map(|entry| entry.due).min()
    }

    /// Returns the volumes to renew at `now`, most overdue first. If any volume is due, healthy volumes that are due
    /// soon are included; volumes in backoff are never renewed early.
    pub(super) fn due(&self, now: Instant) -> Vec<VolumeId> {
        if self.next_due().is_none_or(|due| due > now) {
            return Vec::new();
        }
        let soon = |entry: &Entry| entry.due <= now || (!entry.wanted && entry.due <= now + COALESCE_WINDOW);
        let mut due: Vec<_> =
            self.entries.iter().filter(|(_, entry)| soon(entry)).map(|(volume, entry)| (entry.due, *volume)).collect();
        due.sort_unstable();
        due.truncate(MAX_BATCH);
        due.into_iter().map(|(_, volume)| volume).collect()
    }

    /// Records a newly issued IO token. `random` is the same for a whole batch, so that its volumes stay due together.
    pub(super) fn record_issued(&mut self, volume: VolumeId, now: Instant, random: f64) {
        if let Some(entry) = self.entries.get_mut(&volume) {
            if entry.issued.is_none() {
                entry.backoff = Duration::ZERO;
            }
            entry.issued = Some(now);
            entry.wanted = false;
            entry.due = now + RENEW_AFTER - JITTER + (2 * JITTER).mul_f64(random);
        }
    }

    /// Records that the MDM issued no IO token for the volume, and schedules a retry with backoff.
    pub(super) fn record_missing(&mut self, volume: VolumeId, now: Instant, random: f64) {
        if let Some(entry) = self.entries.get_mut(&volume) {
            entry.issued = None;
            entry.wanted = true;
            entry.due = now + entry.back_off(random);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: VolumeId = VolumeId(1);
    const BAD: VolumeId = VolumeId(2);
    const RANDOM: f64 = 0.5;

    /// Returns a schedule with two volumes, and the instant at which both got their tokens.
    fn two_volumes() -> (Schedule, Instant) {
        let mut schedule = Schedule::default();
        let start = Instant::now();
        schedule.add(GOOD, start);
        schedule.add(BAD, start);
        assert_eq!(schedule.due(start), [GOOD, BAD]);
        schedule.record_issued(GOOD, start, RANDOM);
        schedule.record_issued(BAD, start, RANDOM);
        assert!(schedule.due(start).is_empty());
        (schedule, start)
    }

    #[test]
    fn a_refused_token_is_replaced_alone_and_at_once() {
        let (mut schedule, start) = two_volumes();
        let late = start + HEALTHY_AFTER;
        let mut refused = schedule;
        let mut again = Vec::new();
        refused.schedule_replacement(BAD, late, RANDOM);
        for _ in 0..100 {
            refused.schedule_replacement(BAD, late, RANDOM);
        }
        again.extend(refused.due(late));
        assert_eq!(again, [BAD, GOOD], "a volume that is due within 5 s joins the request");
        schedule = two_volumes().0;
        let early = schedule.next_due().unwrap() - COALESCE_WINDOW - Duration::from_millis(1);
        schedule.schedule_replacement(BAD, early, RANDOM);
        assert_eq!(schedule.due(early.max(start)).first(), Some(&BAD));
    }

    #[test]
    fn repeated_refusals_back_off_without_affecting_other_volumes() {
        let (mut schedule, start) = two_volumes();
        let renewal = schedule.next_due().unwrap();
        let mut now = start;
        let mut requests = 0;
        let mut longest = Duration::ZERO;
        while now < start + Duration::from_secs(120) {
            schedule.schedule_replacement(BAD, now, RANDOM);
            let due = schedule.entries[&BAD].due;
            longest = longest.max(due - now);
            now = due.min(schedule.entries[&GOOD].due);
            for volume in schedule.due(now) {
                if volume == GOOD {
                    assert!(now + COALESCE_WINDOW >= renewal, "renewed {:?} early", renewal - now);
                } else {
                    requests += 1;
                }
                schedule.record_issued(volume, now, RANDOM);
            }
        }
        assert!(
            (1..60).contains(&requests),
            "{requests} requests in two minutes; without backoff there would be 1,200"
        );
        assert!(longest <= MAX_BACKOFF);
        // Once a token has lasted `HEALTHY_AFTER`, a refusal triggers an immediate renewal again.
        let issued = schedule.entries[&BAD].issued.unwrap();
        let later = HEALTHY_AFTER;
        schedule.schedule_replacement(BAD, issued + later, RANDOM);
        assert_eq!(schedule.entries[&BAD].due, issued + later);
    }

    #[test]
    fn a_volume_without_a_token_is_retried_with_its_own_backoff() {
        let (mut schedule, start) = two_volumes();
        schedule.record_missing(BAD, start, RANDOM);
        let first = schedule.next_due().unwrap();
        assert!(first > start && first <= start + INITIAL_BACKOFF);
        assert_eq!(schedule.due(first), [BAD]);
        schedule.schedule_replacement(BAD, start, RANDOM);
        assert_eq!(schedule.next_due(), Some(first), "waiting IO does not shorten the backoff");
        schedule.record_issued(BAD, first, RANDOM);
        assert_eq!(schedule.entries[&BAD].backoff, Duration::ZERO);
    }

    #[test]
    fn the_longest_overdue_go_first() {
        let mut schedule = Schedule::default();
        let start = Instant::now();
        for volume in 0..MAX_BATCH as u64 {
            schedule.add(VolumeId(volume + 10), start + Duration::from_millis(1));
        }
        schedule.add(GOOD, start);
        let due = schedule.due(start + Duration::from_secs(1));
        assert_eq!((due.len(), due[0]), (MAX_BATCH, GOOD));
    }
}
