//! Chooses the exactly-once sessions that the leader closes before they expire. Most callers never close theirs.
//!
//! Closing is safe (safety rule S17): a later request is answered with `session-expired`, and is not executed.

use std::{cmp::Reverse, collections::BTreeMap};

use pflex_proto::ids::{ClientId, ClientSequence, LogTime};

use crate::command::{Body, Command, Request, proto};

/// The sequence number of the closing command. The API refuses it, so that no outcome is stored under it.
pub const CLOSING_SEQUENCE: ClientSequence = ClientSequence(u64::MAX);
/// A session that was used within this time may have a request that is still retried, such as a snapshot.
const IN_USE_MS: u64 = 60_000;
/// The weight of the outcomes that one holder's sessions may store: at most 256 MiB.
const MAX_WEIGHT_PER_HOLDER: u64 = 65_536;

/// An open session, as the leader knows it.
#[derive(Clone, Copy, Debug)]
pub struct OpenSession<H> {
    /// The session's id.
    pub client: ClientId,
    /// Log time of its last command.
    pub last_seen: LogTime,
    /// The weight of its stored outcomes.
    pub stored_weight: u32,
    /// Who is charged for it; `None` if that is unknown, or the caller has no share.
    pub holder: Option<H>,
}

/// Returns the sessions to close, least recently used first. A holder keeps a sixteenth of the table, so that a series
/// of short commands never reaches its share, and a quarter of the table is kept free.
pub fn surplus<H: Ord>(mut sessions: Vec<OpenSession<H>>, capacity: usize, now: LogTime) -> Vec<ClientId> {
    sessions.sort_unstable_by_key(|session| Reverse((session.last_seen, session.client)));
    let mut by_holder: BTreeMap<H, (usize, u64)> = BTreeMap::new();
    let mut kept = 0;
    let mut closed = Vec::new();
    for session in sessions {
        let is_over_share = session.holder.is_some_and(|holder| {
            let (count, weight) = by_holder.entry(holder).or_default();
            *count += 1;
            *weight += u64::from(session.stored_weight);
            let is_idle = now.get().saturating_sub(session.last_seen.get()) >= IN_USE_MS;
            (is_idle && *count > capacity / 16) || (*count > 1 && *weight > MAX_WEIGHT_PER_HOLDER)
        });
        if is_over_share || kept >= capacity - capacity / 4 {
            closed.push(session.client);
        } else {
            kept += 1;
        }
    }
    closed.reverse();
    closed
}

/// Returns the command that closes a session in any state. MDMs of every release apply it.
pub fn close(client: ClientId, wall_ms: u64) -> Command {
    let request = Request { client, sequence: CLOSING_SEQUENCE, low_water: CLOSING_SEQUENCE };
    Command::once(request, wall_ms, Body::CloseClientSession(proto::CloseClientSession {}))
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    /// Sessions that were last used at the millisecond of their id.
    fn sessions(ids: Range<u64>, holder: Option<char>, stored_weight: u32) -> Vec<OpenSession<char>> {
        ids.map(|id| OpenSession { client: ClientId(id), last_seen: LogTime(id), stored_weight, holder }).collect()
    }

    fn closed(sessions: &[Vec<OpenSession<char>>], capacity: usize, now: u64) -> Vec<u64> {
        surplus(sessions.concat(), capacity, LogTime(now)).into_iter().map(ClientId::get).collect()
    }

    #[test]
    fn a_holder_loses_only_its_own_idle_sessions() {
        let open = [sessions(0..10, None, 1), sessions(10..14, Some('a'), 1), sessions(20..30, Some('b'), 1)];
        assert_eq!(closed(&open, 64, 30), [0; 0]);
        assert_eq!(closed(&open, 64, IN_USE_MS + 21), [20, 21]);
        assert_eq!(closed(&open, 64, 2 * IN_USE_MS), [20, 21, 22, 23, 24, 25]);
    }

    #[test]
    fn a_full_table_loses_the_least_recently_used_quarter() {
        let mut open = sessions(0..16, None, 1);
        open[1].last_seen = LogTime(16);
        assert_eq!(closed(&[open], 16, 16), [0, 2, 3, 4]);
    }

    #[test]
    fn unacknowledged_outcomes_count_against_their_holder() {
        let open = [sessions(0..2, Some('a'), 1_024), sessions(2..68, Some('b'), 1_024)];
        assert_eq!(closed(&open, 65_536, 68), [2, 3]);
    }
}
