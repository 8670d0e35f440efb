//! Persist-before-send: holds a message to another replica until the store changes that it confirms are durable (in a
//! writeback pool: in memory, S14).

use std::collections::VecDeque;

use pflex_proto::ids::Member;

use super::message::Body;
use super::types::EffectTicket;

/// Outgoing messages that wait for a store change to complete. Cleared at each new epoch and each new reconciliation or
/// resync attempt, whose messages supersede them.
#[derive(Debug)]
pub(super) struct SendGate<D> {
    waiting: VecDeque<(EffectTicket, Member, Body<D>)>,
}

impl<D> Default for SendGate<D> {
    fn default() -> Self {
        Self { waiting: VecDeque::new() }
    }
}

impl<D> SendGate<D> {
    /// Holds a message until store change `ticket` completes. `ticket` must not be lower than in the previous call.
    pub(super) fn push(&mut self, ticket: EffectTicket, to: Member, body: Body<D>) {
        assert!(self.waiting.back().is_none_or(|(last, ..)| *last <= ticket), "messages wait in ticket order");
        self.waiting.push_back((ticket, to, body));
    }

    /// Returns the next message that may be sent. Consecutive acknowledgements are cumulative, so only the last is
    /// returned.
    pub(super) fn pop(&mut self, reached: EffectTicket) -> Option<(Member, Body<D>)> {
        loop {
            if self.waiting.front().is_none_or(|(ticket, ..)| *ticket > reached) {
                return None;
            }
            let (_, to, body) = self.waiting.pop_front()?;
            let superseded = matches!(&body, Body::WriteAck { .. } | Body::Durable { .. })
                && self.waiting.front().is_some_and(|(ticket, next_to, next)| {
                    let same = std::mem::discriminant(next) == std::mem::discriminant(&body);
                    *ticket <= reached && *next_to == to && same
                });
            if !superseded {
                return Some((to, body));
            }
        }
    }

    pub(super) fn clear(&mut self) {
        self.waiting.clear();
    }
}
