//! Replay protection for per-IO tokens: the tokens used at this incarnation of the device (safety rule S21).
//!
//! A token names the device's incarnation, which increases durably at every start, so tokens forgotten in a restart are
//! invalid anyway. Tokens are kept until they expire, which means a minute of operations. No SDC may hold more entries
//! than remain free: the dynamic threshold for shared buffers (Choudhury and Hahne, IEEE/ACM Transactions on Networking
//! 6(2), 1998) with a factor of one.

use std::collections::{HashMap, HashSet, VecDeque};

use pflex_proto::{
    auth::io_token::Token,
    data::RefusalCode,
    ids::{LogTime, SdcId, TokenId},
};

use super::{
    mdm_timestamp_freshness::LeaderTime,
    rejection_counters::{AdmissionError, TokenFault},
};

/// Maximum number of used per-IO tokens remembered to detect replays: 16,000 operations a second for a minute, about 50
/// MiB.
const MAX_USED: usize = 1 << 20;
/// How long a used token is remembered after its expiry, because this server's estimate of the MDMs' clock (log time)
/// may step back by the granularity of their timestamps.
const MARGIN_MS: u64 = 1_000;

/// The per-IO tokens that were used and have not expired.
#[derive(Debug)]
pub(super) struct UsedTokens {
    ids: HashSet<TokenId>,
    /// The spent single-use IO tokens in the order of their use, which is nearly that of their expiry.
    order: VecDeque<(LogTime, TokenId, SdcId)>,
    /// The number of spent single-use IO tokens remembered for each client; never zero.
    by_sdc: HashMap<SdcId, usize>,
    capacity: usize,
}

impl Default for UsedTokens {
    fn default() -> Self {
        Self { ids: HashSet::new(), order: VecDeque::new(), by_sdc: HashMap::new(), capacity: MAX_USED }
    }
}

impl UsedTokens {
    /// Marks a per-IO token as used, so that it cannot be replayed.
    ///
    /// # Errors
    /// If the token was used before; `Busy` if its client already holds as many entries of the replay table as remain
    /// free.
    pub(super) fn mark_used(&mut self, token: &Token, leader_time: Option<LeaderTime>) -> Result<(), AdmissionError> {
        self.prune(leader_time);
        if self.ids.contains(&token.id) {
            let why = format!("per-IO token {} was already used", token.id);
            return Err(AdmissionError::bad_token(TokenFault::Replayed, RefusalCode::NotAllowed, why));
        }
        let own = self.by_sdc.get(&token.sdc).copied().unwrap_or(0);
        let left = self.capacity - self.ids.len();
        if own >= left {
            let why = format!(
                "too many per-IO tokens: client {} used {own} within a minute, and the replay table has {left} \
                 free entries",
                token.sdc
            );
            return Err((RefusalCode::Busy, why).into());
        }
        self.ids.insert(token.id);
        self.order.push_back((token.expires, token.id, token.sdc));
        *self.by_sdc.entry(token.sdc).or_default() += 1;
        Ok(())
    }

    fn prune(&mut self, leader_time: Option<LeaderTime>) {
        let Some(now) = leader_time.map(LeaderTime::now) else { return };
        while let Some((expires, id, sdc)) = self.order.front().copied()
            && expires.get().saturating_add(MARGIN_MS) <= now.get()
        {
            self.order.pop_front();
            self.ids.remove(&id);
            if let Some(own) = self.by_sdc.get_mut(&sdc) {
                *own -= 1;
                if *own == 0 {
                    self.by_sdc.remove(&sdc);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::io_authorization::token_permissions::tests::token;

    fn at(ms: u64) -> Option<LeaderTime> {
        Some(LeaderTime { stamp: LogTime(ms), age: Duration::ZERO })
    }

    #[test]
    fn a_token_is_kept_until_it_has_expired() {
        let token_with = |id, expires| Token { id: TokenId(id), expires: LogTime(expires), ..token() };
        let mut used = UsedTokens::default();
        assert_eq!(used.mark_used(&token_with(1, 100), at(10)), Ok(()));
        assert_eq!(used.mark_used(&token_with(2, 200), at(10)), Ok(()));
        assert!(used.mark_used(&token_with(1, 100), at(1_099)).is_err());
        assert_eq!(used.mark_used(&token_with(3, 300), at(1_100)), Ok(()));
        assert_eq!((used.ids.len(), used.order.len()), (2, 2), "the first token has expired");
        assert!(used.mark_used(&token_with(2, 200), at(1_100)).is_err());
    }

    #[test]
    fn one_client_cannot_exhaust_the_table_for_others() {
        let mut used = UsedTokens { capacity: 120, ..UsedTokens::default() };
        let mut ids = 0..;
        let mut take = |sdc, now| {
            let id = TokenId(ids.next().expect("enough"));
            used.mark_used(&Token { id, sdc: SdcId(sdc), expires: LogTime(now + 60_000), ..token() }, at(now))
                .map_err(|why| why.code)
        };
        let mut greedy = |sdc| (0..200).take_while(|_| take(sdc, 10).is_ok()).count();
        assert_eq!([greedy(1), greedy(2), greedy(3)], [60, 30, 15]);
        assert_eq!(take(4, 10), Ok(()));
        assert_eq!(take(1, 10), Err(RefusalCode::Busy));
        assert_eq!(take(1, 70_000), Ok(()), "they have expired");
        assert_eq!((used.by_sdc.len(), used.ids.len()), (1, 1));
    }
}
