//! Login throttling: the delay grows with each wrong password. Pure: the time is an argument.
//!
//! Failures are counted per address, and per user name against attempts from many addresses. The delay per name is
//! short, so that an attacker cannot lock a user out.

use std::{
    collections::HashMap,
    net::IpAddr,
    time::{Duration, Instant},
};

/// The number of failed logins at which delays begin, so that a typo costs nothing.
const FREE_ATTEMPTS: u32 = 4;
const INITIAL_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY_BY_ADDRESS: Duration = Duration::from_secs(60);
const MAX_DELAY_BY_NAME: Duration = Duration::from_secs(4);
/// A count of failed logins is reset after this long without a failure.
const RESET_AFTER: Duration = Duration::from_secs(15 * 60);
/// The maximum number of user names and addresses whose failed logins are tracked. The entry with the oldest last
/// failure is evicted.
const MAX_TRACKED: usize = 4_096;

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Source {
    Name(String),
    Address(Option<IpAddr>),
    /// The part of an address's failures that were for one name. It causes no delay of its own.
    NameAtAddress(String, Option<IpAddr>),
}

#[derive(Clone, Copy, Debug)]
struct Failures {
    count: u32,
    last: Instant,
}

/// Recent login failures, by user name and by source address, which delay further attempts.
#[derive(Debug, Default)]
pub(crate) struct LoginThrottle(HashMap<Source, Failures>);

impl LoginThrottle {
    /// Returns how long this login must still wait; zero if it may be tried now.
    pub(crate) fn remaining_delay(&self, name: &str, address: Option<IpAddr>, now: Instant) -> Duration {
        sources(name, address)
            .into_iter()
            .map(|(source, max_delay)| self.remaining_for(&source, max_delay, now))
            .max()
            .unwrap_or_default()
    }

    fn remaining_for(&self, source: &Source, max_delay: Duration, now: Instant) -> Duration {
        let Some(failures) = self.0.get(source) else { return Duration::ZERO };
        let Some(excess) = failures.count.checked_sub(FREE_ATTEMPTS) else { return Duration::ZERO };
        let delay = INITIAL_DELAY.saturating_mul(1 << excess.min(16)).min(max_delay);
        delay.saturating_sub(now.saturating_duration_since(failures.last))
    }

    pub(crate) fn record_failure(&mut self, name: &str, address: Option<IpAddr>, now: Instant) {
        self.0.retain(|_, failures| now.saturating_duration_since(failures.last) < RESET_AFTER);
        for (source, _) in sources(name, address) {
            if self.0.len() >= MAX_TRACKED && !self.0.contains_key(&source) {
                let oldest = self.0.iter().min_by_key(|(_, failures)| failures.last).map(|(source, _)| source.clone());
                oldest.map(|source| self.0.remove(&source));
            }
            let failures = self.0.entry(source).or_insert(Failures { count: 0, last: now });
            *failures = Failures { count: failures.count.saturating_add(1), last: now };
        }
    }

    /// Forgives only the failures for this name, or a user could guess the passwords of others between own logins.
    pub(crate) fn record_success(&mut self, name: &str, address: Option<IpAddr>) {
        let [(address, _), (name, _), (both, _)] = sources(name, address);
        self.0.remove(&name);
        if let (Some(own), Some(all)) = (self.0.remove(&both), self.0.get_mut(&address)) {
            all.count = all.count.saturating_sub(own.count);
        }
    }
}

fn sources(name: &str, address: Option<IpAddr>) -> [(Source, Duration); 3] {
    let name: String = name.chars().take(64).collect();
    [
        (Source::Address(address), MAX_DELAY_BY_ADDRESS),
        (Source::Name(name.clone()), MAX_DELAY_BY_NAME),
        (Source::NameAtAddress(name, address), Duration::ZERO),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: Option<IpAddr> = Some(IpAddr::V4(std::net::Ipv4Addr::LOCALHOST));

    #[test]
    fn delay_grows_with_repeated_failures_but_not_for_a_typo() {
        let mut throttle = LoginThrottle::default();
        let mut now = Instant::now();
        let mut waits = Vec::new();
        for _ in 0..12 {
            waits.push(throttle.remaining_delay("alice", HERE, now).as_secs());
            throttle.record_failure("alice", HERE, now);
        }
        assert_eq!(waits, [0, 0, 0, 0, 1, 2, 4, 8, 16, 32, 60, 60]);
        now += Duration::from_secs(59);
        assert_eq!(throttle.remaining_delay("alice", HERE, now), Duration::from_secs(1));
        assert_eq!(
            throttle.remaining_delay("bob", HERE, now),
            Duration::from_secs(1),
            "the delay applies to the address"
        );
        assert_eq!(
            throttle.remaining_delay("alice", None, now),
            Duration::ZERO,
            "the user is not locked out at other addresses"
        );
        throttle.record_success("alice", HERE);
        assert_eq!(throttle.remaining_delay("alice", HERE, now), Duration::ZERO);
    }

    #[test]
    fn logging_in_as_oneself_does_not_end_the_delay_for_guessing_other_passwords() {
        let mut throttle = LoginThrottle::default();
        let now = Instant::now();
        for _ in 0..10 {
            throttle.record_failure("admin", HERE, now);
        }
        throttle.record_success("alice", HERE);
        assert_eq!(throttle.remaining_delay("admin", HERE, now), MAX_DELAY_BY_ADDRESS);
    }

    #[test]
    fn tracked_names_are_bounded() {
        let mut throttle = LoginThrottle::default();
        let now = Instant::now();
        for n in 0..MAX_TRACKED as u64 + 100 {
            throttle.record_failure(&format!("user{n}"), HERE, now + Duration::from_millis(n));
        }
        assert!(throttle.0.len() <= MAX_TRACKED);
        assert!(
            !throttle.remaining_delay("alice", HERE, now + Duration::from_secs(5)).is_zero(),
            "the address is still known"
        );
    }
}
