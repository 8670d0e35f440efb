//! Deletes the shards of stripes that nothing names (E6 to E8).
//!
//! A stripe that has left its row waits until the watermark covers the change, and then in each holder's queue until
//! that holder confirms. What does not fit a queue is left to the next audit.

use std::collections::{BTreeMap, VecDeque};

use pflex_erasure::StripeId;
use pflex_proto::ids::{ChunkId, Member, Sequence};

use super::{
    calls::Purpose,
    coder::{Coder, Scope},
    effect::CodedEffect,
    message::{ShardReply, ShardRequest},
    types::{StripeKey, StripeRow},
};
use crate::{
    limits::{DELETION_BATCH, HOLDER_RETRY, MAX_DELETIONS},
    types::{Round, Time},
};

/// The stripes that are not yet known to be dead on every replica.
#[derive(Debug, Default)]
pub(super) struct Deletions {
    /// The stripes whose row is being read.
    unchecked: BTreeMap<Round, Vec<StripeId>>,
    /// The stripes that wait for the watermark to reach their sequence, in that order.
    uncommitted: VecDeque<(Sequence, StripeKey)>,
}

/// The shards that one holder has yet to delete.
#[derive(Debug, Default)]
pub(super) struct DeletionQueue {
    stripes: VecDeque<StripeKey>,
    /// How many stripes at the front of the queue are in an unanswered request.
    sent: usize,
    retry_at: Time,
}

impl DeletionQueue {
    pub(super) const fn resend(&mut self) {
        self.sent = 0;
    }
}

impl<D: Clone> Coder<D> {
    /// Reads the chunk's row, then deletes the `stripes` that the row does not name. The report that a stripe has left
    /// the row may predate this primary, whose row may name the stripe again (E8).
    pub(super) fn delete_unless_named(&mut self, scope: &mut Scope<'_, '_, D>, chunk: ChunkId, stripes: Vec<StripeId>) {
        if self.deletions.unchecked.len() >= MAX_DELETIONS {
            return self.request_audit(false);
        }
        let id = scope.base.next_round();
        self.deletions.unchecked.insert(id, stripes);
        scope.emit(CodedEffect::ReadRow(id, chunk));
    }

    pub(super) fn on_row_for_deletion(&mut self, scope: &Scope<'_, '_, D>, id: Round, row: &StripeRow) {
        let stripes = self.deletions.unchecked.remove(&id).unwrap_or_default();
        for id in stripes.into_iter().filter(|id| !row.may_name(*id)) {
            self.delete_after(scope.base.last, StripeKey { chunk: row.chunk, id });
        }
    }

    /// Deletes a stripe once all replicas durably have the writes up to `last`. Otherwise a successor that lacks those
    /// writes would name a stripe whose shards are gone (E6).
    pub(super) fn delete_after(&mut self, last: Sequence, stripe: StripeKey) {
        planted!(DeleteBeforeWatermark => let last = Sequence(0));
        if self.deletions.uncommitted.len() >= MAX_DELETIONS {
            return self.request_audit(false);
        }
        self.deletions.uncommitted.push_back((last, stripe));
    }

    /// Deletes a stripe that no replica can name.
    pub(super) fn delete_now(&mut self, stripe: StripeKey) {
        for holder in &mut self.roster.holders {
            if holder.deletions.stripes.len() < MAX_DELETIONS {
                holder.deletions.stripes.push_back(stripe);
            } else {
                holder.wants_audit = true;
            }
        }
    }

    pub(super) fn advance_deletions(&mut self, scope: &mut Scope<'_, '_, D>) {
        while let Some(&(last, stripe)) = self.deletions.uncommitted.front()
            && last <= scope.base.committed
        {
            self.deletions.uncommitted.pop_front();
            self.delete_now(stripe);
        }
        for holder in &mut self.roster.holders {
            let queue = &mut holder.deletions;
            let is_due = queue.sent == 0 && !queue.stripes.is_empty() && queue.retry_at <= scope.cx.now;
            if let Some(member) = holder.reachable.filter(|_| is_due) {
                queue.sent = queue.stripes.len().min(DELETION_BATCH);
                let request = ShardRequest::Delete(queue.stripes.iter().take(queue.sent).copied().collect());
                self.calls.extend([scope.call(member, Purpose::Deletion, request)]);
            }
        }
    }

    pub(super) fn on_shards_deleted(&mut self, now: Time, holder: Member, reply: &ShardReply<D>) {
        let Some(queue) = self.roster.get_mut(holder.device).map(|holder| &mut holder.deletions) else { return };
        let sent = std::mem::take(&mut queue.sent);
        if matches!(reply, ShardReply::Done) {
            queue.stripes.drain(..sent);
        } else {
            queue.retry_at = now.plus(HOLDER_RETRY);
        }
    }

    pub(super) fn is_deleting(&self) -> bool {
        let Deletions { unchecked, uncommitted } = &self.deletions;
        let is_queued = self.roster.holders.iter().any(|holder| !holder.deletions.stripes.is_empty());
        !unchecked.is_empty() || !uncommitted.is_empty() || is_queued
    }
}
