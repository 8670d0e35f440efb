//! Checks one holder's shard of a stripe, and rebuilds it if it is absent or bad.
//!
//! The holder is always asked for the digest first. So a scrub, a gap in a list and a failed read are the same job, and
//! a suspicion that is out of date costs no rebuild.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use pflex_erasure::{ShardPosition, StripeHeader};
use pflex_proto::ids::{ChunkId, Member};

use super::{
    calls::Purpose,
    coder::{Coder, Scope},
    fetch::FetchError,
    message::{ShardError, ShardReply, ShardRequest},
    roster::{HolderState, Roster},
    types::StripeKey,
};
use crate::{
    limits::{MAX_SUSPECT_SHARDS, SYNC_PARALLEL},
    types::Round,
};

/// The shards to check and rebuild.
#[derive(Debug, Default)]
pub(super) struct Rebuilds {
    /// Those that a read found bad. They go first.
    suspected: VecDeque<Rebuild>,
    /// Those of the audit's current page, which bounds them.
    audited: VecDeque<Rebuild>,
    running: BTreeMap<Round, Rebuild>,
}

#[derive(Debug)]
struct Rebuild {
    chunk: ChunkId,
    header: Arc<StripeHeader>,
    holder: Member,
    position: ShardPosition,
    is_for_audit: bool,
    /// If the shard passes its digest, the stripe's parity is compared with its data.
    checks_parity: bool,
    finding: Finding,
}

/// What the holder has answered about its shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Finding {
    Bad,
    Absent,
}

impl Rebuild {
    fn new(chunk: ChunkId, header: &Arc<StripeHeader>, holder: &HolderState, is_for_audit: bool) -> Option<Self> {
        let header = Arc::clone(header);
        let position = holder.config.position;
        Some(Self {
            chunk,
            header,
            holder: holder.config.member?,
            position,
            is_for_audit,
            checks_parity: false,
            finding: Finding::Bad,
        })
    }

    fn key(&self) -> StripeKey {
        StripeKey { chunk: self.chunk, id: self.header.id() }
    }
}

impl Rebuilds {
    pub(super) fn count(&self) -> usize {
        self.suspected.len() + self.audited.len() + self.running.len()
    }

    pub(super) fn running(&self) -> usize {
        self.running.len()
    }

    pub(super) fn may_start(&self) -> bool {
        self.running.len() < SYNC_PARALLEL && self.count() > self.running.len()
    }

    pub(super) fn drop_audited(&mut self) {
        self.audited.clear();
    }

    pub(super) fn is_page_done(&self) -> bool {
        self.audited.is_empty() && !self.running.values().any(|rebuild| rebuild.is_for_audit)
    }

    pub(super) fn add_for_audit(
        &mut self,
        chunk: ChunkId,
        header: &Arc<StripeHeader>,
        holder: &HolderState,
        checks_parity: bool,
    ) {
        self.audited
            .extend(Rebuild::new(chunk, header, holder, true).map(|rebuild| Rebuild { checks_parity, ..rebuild }));
    }

    /// Queues a shard that a read found bad. An incomplete holder is expected to lack shards, and has its audit.
    pub(super) fn suspect(&mut self, roster: &Roster, chunk: ChunkId, header: &Arc<StripeHeader>, member: Member) {
        let is_it = |holder: &&HolderState| holder.config.member == Some(member) && holder.config.is_complete;
        let Some(holder) = roster.holders.iter().find(is_it) else { return };
        let key = StripeKey { chunk, id: header.id() };
        let is_known =
            self.suspected.iter().chain(self.running.values()).any(|it| (it.key(), it.holder) == (key, member));
        if !is_known && self.suspected.len() < MAX_SUSPECT_SHARDS {
            self.suspected.extend(Rebuild::new(chunk, header, holder, false));
        }
    }
}

impl<D: Clone> Coder<D> {
    pub(super) fn start_rebuild(&mut self, scope: &mut Scope<'_, '_, D>) {
        while let Some(rebuild) = self.rebuilds.suspected.pop_front().or_else(|| self.rebuilds.audited.pop_front()) {
            let Some(holder) = self.roster.get_mut(rebuild.holder.device) else { continue };
            if holder.reachable != Some(rebuild.holder) {
                holder.leave_audit();
            } else if holder.is_in_audit || !rebuild.is_for_audit {
                let id = scope.base.next_round();
                self.call(scope, rebuild.holder, Purpose::Verification(id), ShardRequest::Verify(rebuild.key()));
                self.rebuilds.running.insert(id, rebuild);
                return;
            }
        }
    }

    pub(super) fn on_shard_verified(&mut self, scope: &mut Scope<'_, '_, D>, id: Round, reply: &ShardReply<D>) {
        let Some(rebuild) = self.rebuilds.running.get_mut(&id) else { return };
        rebuild.finding = match reply {
            ShardReply::Digest(digest) if rebuild.header.digest(rebuild.position) == Some(*digest) => {
                if !rebuild.checks_parity {
                    return self.end_rebuild(id, |_| {});
                }
                let stripe = (rebuild.chunk, Arc::clone(&rebuild.header));
                let position = rebuild.position;
                return self.fetch_stripe(scope, id, stripe, position);
            }
            ShardReply::Failed(ShardError::TreeDeleted) => return self.end_rebuild(id, |_| {}),
            ShardReply::Digest(_) | ShardReply::Failed(ShardError::Unreadable) => Finding::Bad,
            ShardReply::Failed(ShardError::Missing | ShardError::DamagedStack) => Finding::Absent,
            ShardReply::Failed(ShardError::Refused | ShardError::NoSpace)
            | ShardReply::Done
            | ShardReply::Data(_)
            | ShardReply::Page(_) => return self.end_rebuild(id, HolderState::leave_audit),
        };
        let stripe = (rebuild.chunk, Arc::clone(&rebuild.header));
        let target = (rebuild.holder, rebuild.position);
        let has_bad_sector = matches!(reply, ShardReply::Failed(ShardError::Unreadable));
        self.fetch_shard(scope, id, stripe, target, has_bad_sector);
    }

    /// Turns a check of parity into the rebuild of the shard that it has found wrong.
    pub(super) fn redirect_rebuild(&mut self, id: Round, holder: Member, position: ShardPosition) {
        if let Some(rebuild) = self.rebuilds.running.get_mut(&id) {
            rebuild.holder = holder;
            rebuild.position = position;
        }
    }

    pub(super) fn end_parity_check(&mut self, id: Round) {
        self.end_rebuild(id, |_| {});
    }

    pub(super) fn on_shard_rebuilt(&mut self, scope: &mut Scope<'_, '_, D>, id: Round, shard: Result<D, FetchError>) {
        let Some(rebuild) = self.rebuilds.running.get(&id) else { return };
        let Rebuild { chunk, holder, position, finding, .. } = *rebuild;
        let data = match shard {
            Ok(data) => data,
            // These stripes cannot yield a shard, so a holder counts as complete without one.
            Err(FetchError::Replaced | FetchError::Lost | FetchError::Inconsistent | FetchError::Undecided) => {
                return self.end_rebuild(id, |_| {});
            }
            Err(FetchError::Unavailable) => return self.fail_rebuild(id, true),
        };
        let put =
            ShardRequest::Put { chunk, header: Arc::clone(&rebuild.header), position, data, may_use_reserve: false };
        if let Some(holder) = self.roster.get_mut(holder.device).filter(|_| finding == Finding::Absent) {
            holder.found_lacking();
        }
        self.call(scope, holder, Purpose::Rebuild(id), put);
    }

    pub(super) fn on_rebuilt_shard_stored(&mut self, scope: &mut Scope<'_, '_, D>, id: Round, reply: &ShardReply<D>) {
        let Some(key) = self.rebuilds.running.get(&id).map(Rebuild::key) else { return };
        // The stripe's deletion may have reached the holder before the shard.
        self.delete_unless_named(scope, key.chunk, vec![key.id]);
        if let Some(holder) = self.rebuilds.running.get(&id).and_then(|it| self.roster.get_mut(it.holder.device)) {
            // A full holder has left the audit. A small shard that fits afterwards must not clear `is_full`.
            holder.is_full &= !(holder.is_in_audit && matches!(reply, ShardReply::Done));
            holder.is_full |= matches!(reply, ShardReply::Failed(ShardError::NoSpace));
        }
        if matches!(reply, ShardReply::Done | ShardReply::Failed(ShardError::TreeDeleted)) {
            return self.end_rebuild(id, |_| {});
        }
        // A holder that is full or silent would fail the other shards too, each after k were read.
        self.fail_rebuild(id, matches!(reply, ShardReply::Failed(ShardError::DamagedStack)));
    }

    /// Ends a rebuild that leaves the holder without a good shard.
    fn fail_rebuild(&mut self, id: Round, takes_others: bool) {
        let bad = self.rebuilds.running.get(&id).filter(|it| it.finding == Finding::Bad).map(Rebuild::key);
        self.end_rebuild(id, |holder| {
            holder.found_lacking();
            holder.start_over();
            if let Some(stripe) = bad {
                holder.keeps_bad_shard(stripe);
            }
            if !takes_others {
                holder.leave_audit();
            }
        });
    }

    fn end_rebuild(&mut self, id: Round, note: impl FnOnce(&mut HolderState)) {
        if let Some(holder) = self.rebuilds.running.remove(&id).and_then(|it| self.roster.get_mut(it.holder.device)) {
            note(holder);
        }
    }
}
