//! The primary's write stream to one secondary or joiner.

use std::collections::VecDeque;

use pflex_proto::ids::{Member, Sequence};

use crate::{
    message::Body,
    state::{Cx, ReplicaState},
    types::{OrderedWrite, Round, Time},
};

/// The primary's record of which writes one replica has been sent and has acknowledged.
#[derive(Debug)]
pub(crate) struct WriteStream {
    pub(crate) member: Member,
    /// The attempt in which the replica was reconciled or began its resync. Its messages carry this id.
    pub(crate) round: Round,
    /// The sequence number of the last write sent. The replica uses it to detect gaps (safety rule S4).
    sent: Sequence,
    /// Sent but unacknowledged writes. A joiner's have gaps, because writes to unsynced chunks are not forwarded.
    outstanding: VecDeque<Sequence>,
    /// Writeback pools only: sent writes that the replica has not reported durable (safety rule S14).
    volatile: VecDeque<Sequence>,
    /// Since when the replica has had writes only in memory (`volatile`) without reporting any as durable.
    volatile_since: Option<Time>,
    /// Since when the primary has been waiting for a reply from this replica.
    awaiting_since: Option<Time>,
    /// Since when the primary's connection to this replica has been down.
    down_since: Option<Time>,
    /// The last watermark (highest committed write sequence) sent to the replica.
    sent_watermark: Sequence,
}

impl WriteStream {
    pub(crate) fn new(member: Member, round: Round, sent: Sequence) -> Self {
        Self {
            member,
            round,
            sent,
            outstanding: VecDeque::new(),
            volatile: VecDeque::new(),
            volatile_since: None,
            awaiting_since: None,
            down_since: None,
            sent_watermark: Sequence(0),
        }
    }

    pub(crate) fn send_write<D: Clone>(&mut self, base: &ReplicaState<D>, cx: &mut Cx<'_, D>, write: &OrderedWrite<D>) {
        let sequence = write.version.sequence;
        self.outstanding.push_back(sequence);
        self.awaiting_since.get_or_insert(cx.now);
        if base.is_writeback() {
            self.volatile.push_back(sequence);
            self.volatile_since.get_or_insert(cx.now);
        }
        self.sent_watermark = base.committed;
        let round = self.round;
        let previous = self.sent;
        let committed = base.committed;
        self.sent = sequence;
        base.send(cx, self.member, Body::Write { round, previous, committed, write: write.clone() });
    }

    /// Forgets the writes sent after `acknowledged`, so that they are sent again.
    pub(crate) fn rewind(&mut self, acknowledged: Sequence) {
        self.sent = acknowledged;
        self.outstanding.retain(|sequence| *sequence <= acknowledged);
        self.volatile.retain(|sequence| *sequence <= acknowledged);
        self.awaiting_since = None;
    }

    /// Returns the sequence up to which the replica has acknowledged everything sent to it.
    pub(crate) fn acknowledged(&self) -> Sequence {
        self.outstanding.front().map_or(self.sent, |first| Sequence(first.0 - 1))
    }

    pub(crate) fn acknowledge(&mut self, now: Time, through: Sequence) {
        while self.outstanding.front().is_some_and(|first| *first <= through) {
            self.outstanding.pop_front();
        }
        self.on_reply(now);
    }

    /// Records a `Durable` reply, which also acknowledges the writes (safety rule S14).
    pub(crate) fn made_durable(&mut self, now: Time, through: Sequence) {
        while self.volatile.front().is_some_and(|first| *first <= through) {
            self.volatile.pop_front();
        }
        self.volatile_since = (!self.volatile.is_empty()).then_some(now);
        self.acknowledge(now, through);
    }

    /// Starts the timeout for the replica's reply to a request other than a write.
    pub(crate) fn await_reply(&mut self, now: Time) {
        self.awaiting_since.get_or_insert(now);
    }

    /// Records a reply from the replica: restarts its timeout, or stops it if no write is outstanding.
    pub(crate) fn on_reply(&mut self, now: Time) {
        self.awaiting_since = (!self.outstanding.is_empty()).then_some(now);
    }

    /// Returns whether the replica has acknowledged everything sent up to `sequence`: as durable, or in a writeback
    /// pool as in memory.
    pub(crate) fn has_acked(&self, sequence: Sequence) -> bool {
        self.outstanding.front().is_none_or(|first| *first > sequence)
    }

    /// Returns whether the replica has write `sequence` on disk, not only in memory as writeback pools allow.
    pub(crate) fn has_durable(&self, sequence: Sequence) -> bool {
        self.has_acked(sequence) && self.volatile.front().is_none_or(|first| *first > sequence)
    }

    /// Returns since when a reply has been outstanding. A replica that makes nothing durable also counts as late.
    pub(crate) fn awaiting_since(&self) -> Option<Time> {
        self.awaiting_since.into_iter().chain(self.volatile_since).min()
    }

    pub(crate) fn down_since(&self) -> Option<Time> {
        self.down_since
    }

    pub(crate) fn set_down(&mut self, since: Option<Time>) {
        self.down_since = since;
    }

    /// Sends the watermark to an idle replica if it has advanced, and returns whether it had. This shortens the next
    /// reconciliation and lets the replica detect that another one has lost committed writes (safety rule S26).
    pub(crate) fn send_watermark<D: Clone>(&mut self, base: &ReplicaState<D>, cx: &mut Cx<'_, D>) -> bool {
        let is_news = self.sent_watermark < base.committed;
        if is_news {
            self.sent_watermark = base.committed;
            base.send(cx, self.member, Body::Committed { round: self.round, through: base.committed });
        }
        is_news
    }
}
