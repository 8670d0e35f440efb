//! How long a claim must wait for servers that do not confirm it (safety rule S28).
//!
//! Linux replaces a controller whose IO has waited for 30 s, and the new one claims again. So the wait counts from the
//! first of the consecutive claims that have not asked for IO tokens: all of the host's tokens are older than that one.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use pflex_mdm_core::state::limits::REVOKED_WITHIN_MS;
use pflex_proto::ids::SdcId;

/// The leader's timers. Claims are identified by the host's count of them.
#[derive(Default)]
pub(super) struct FenceTimers {
    hosts: BTreeMap<SdcId, Timer>,
}

#[derive(Default)]
struct Timer {
    /// The newest claim that has asked for tokens.
    served: u32,
    /// A committed claim, and the term and time in which this leader first saw it.
    started: Option<(u32, u64, Instant)>,
}

impl FenceTimers {
    pub(super) fn record_token_request(&mut self, host: SdcId, claim: u32) {
        let timer = self.hosts.entry(host).or_default();
        timer.served = timer.served.max(claim);
    }

    /// Returns the time until no server accepts the tokens of the claims before the committed `claim`.
    pub(super) fn time_left(&mut self, term: u64, host: SdcId, claim: u32, now: Instant) -> Duration {
        let Timer { served, started } = self.hosts.entry(host).or_default();
        // After an election, another leader may have issued tokens.
        started.take_if(|(first, first_term, _)| *first_term != term || (*first <= *served && *first < claim));
        let (.., since) = started.get_or_insert((claim, term, now));
        Duration::from_millis(REVOKED_WITHIN_MS).saturating_sub(now.saturating_duration_since(*since))
    }

    /// Returns how long the host's claim has waited.
    pub(super) fn waited(&self, host: SdcId, now: Instant) -> Duration {
        let started = self.hosts.get(&host).and_then(|timer| timer.started);
        started.map_or(Duration::ZERO, |(.., since)| now.saturating_duration_since(since))
    }

    pub(super) fn retain(&mut self, exists: impl Fn(SdcId) -> bool) {
        self.hosts.retain(|host, _| exists(*host));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_token_request_or_an_election_restarts_the_wait() {
        let mut timers = FenceTimers::default();
        let host = SdcId(1);
        let start = Instant::now();
        let left = |timers: &mut FenceTimers, term, claim, seconds| {
            timers.time_left(term, host, claim, start + Duration::from_secs(seconds)).as_secs()
        };
        assert_eq!(
            [(1, 0), (2, 30), (3, 60), (3, 70)].map(|(claim, at)| left(&mut timers, 1, claim, at)),
            [70, 40, 10, 0]
        );
        timers.record_token_request(host, 3);
        assert_eq!([(4, 80), (5, 110)].map(|(claim, at)| left(&mut timers, 1, claim, at)), [70, 40]);
        assert_eq!(left(&mut timers, 2, 5, 120), 70);

        // A delayed repetition of a claim that already has tokens.
        timers.record_token_request(host, 5);
        left(&mut timers, 3, 5, 200);
        assert_eq!(left(&mut timers, 3, 6, 300), 70);
    }
}
