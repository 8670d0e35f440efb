//! Login throttling: the delay grows with each wrong password. Pure: the time is an argument.
//!
//! Failures are counted per address, and per user name against attempts from many addresses. The delay per name is
//! short, so that an attacker cannot lock a user out.

use std::{
    collections::HashMap,
    net::IpAddr,
    time::{Duration, Instant},
};

/// The number of failures at which delays begin, so that a typo costs nothing.
const FREE: u32 = 4;
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_BY_ADDRESS: Duration = Duration::from_secs(60);
const LONGEST_BY_NAME: Duration = Duration::from_secs(4);
/// A failure count is reset after this long without a failure.
const FORGOTTEN: Duration = Duration::from_secs(15 * 60);
/// The maximum number of tracked names and addresses. The entry with the oldest last failure is evicted.
const MOST: usize = 4_096;

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Source {
    Name(String),
    Address(Option<IpAddr>),
}

#[derive(Clone, Copy, Debug)]
struct Wrong {
    times: u32,
    last: Instant,
}

/// Recent login failures, by name and by address.
#[derive(Debug, Default)]
pub(super) struct Guesses(HashMap<Source, Wrong>);

impl Guesses {
    /// Returns how long this login must still wait; zero if it may be tried now.
    pub(super) fn wait(&self, name: &str, address: Option<IpAddr>, now: Instant) -> Duration {
        sources(name, address)
            .into_iter()
            .map(|(source, longest)| self.left(&source, longest, now))
            .max()
            .unwrap_or_default()
    }

    fn left(&self, source: &Source, longest: Duration, now: Instant) -> Duration {
        let Some(wrong) = self.0.get(source) else { return Duration::ZERO };
        let Some(paid) = wrong.times.checked_sub(FREE) else { return Duration::ZERO };
        let pause = FIRST_PAUSE.saturating_mul(1 << paid.min(16)).min(longest);
        pause.saturating_sub(now.saturating_duration_since(wrong.last))
    }

    pub(super) fn wrong(&mut self, name: &str, address: Option<IpAddr>, now: Instant) {
        self.0.retain(|_, wrong| now.saturating_duration_since(wrong.last) < FORGOTTEN);
        for (source, _) in sources(name, address) {
            if self.0.len() >= MOST && !self.0.contains_key(&source) {
                let quietest = self.0.iter().min_by_key(|(_, wrong)| wrong.last).map(|(source, _)| source.clone());
                quietest.map(|source| self.0.remove(&source));
            }
            let wrong = self.0.entry(source).or_insert(Wrong { times: 0, last: now });
            *wrong = Wrong { times: wrong.times.saturating_add(1), last: now };
        }
    }

    pub(super) fn right(&mut self, name: &str, address: Option<IpAddr>) {
        for (source, _) in sources(name, address) {
            self.0.remove(&source);
        }
    }
}

fn sources(name: &str, address: Option<IpAddr>) -> [(Source, Duration); 2] {
    let name = name.chars().take(64).collect();
    [(Source::Address(address), LONGEST_BY_ADDRESS), (Source::Name(name), LONGEST_BY_NAME)]
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: Option<IpAddr> = Some(IpAddr::V4(std::net::Ipv4Addr::LOCALHOST));

    #[test]
    fn who_guesses_waits_longer_each_time_and_who_mistypes_does_not() {
        let (mut guesses, mut now) = (Guesses::default(), Instant::now());
        let mut waits = Vec::new();
        for _ in 0..12 {
            waits.push(guesses.wait("alice", HERE, now).as_secs());
            guesses.wrong("alice", HERE, now);
        }
        assert_eq!(waits, [0, 0, 0, 0, 1, 2, 4, 8, 16, 32, 60, 60]);
        now += Duration::from_secs(59);
        assert_eq!(guesses.wait("alice", HERE, now), Duration::from_secs(1));
        assert_eq!(guesses.wait("bob", HERE, now), Duration::from_secs(1), "it is the address that waits");
        assert_eq!(guesses.wait("alice", None, now), Duration::ZERO, "the person is not shut out elsewhere");
        guesses.right("alice", HERE);
        assert_eq!(guesses.wait("alice", HERE, now), Duration::ZERO);
    }

    #[test]
    fn made_up_names_do_not_fill_the_memory() {
        let (mut guesses, now) = (Guesses::default(), Instant::now());
        for n in 0..MOST as u64 + 100 {
            guesses.wrong(&format!("user{n}"), HERE, now + Duration::from_millis(n));
        }
        assert!(guesses.0.len() <= MOST);
        assert!(!guesses.wait("alice", HERE, now + Duration::from_secs(5)).is_zero(), "the address is still known");
    }
}
