//! The primary's requests to holders. Each ends once: with the reply, or with `Refused` when its link breaks or it
//! times out. A slow holder never counts against the device's replica.

use pflex_proto::ids::Member;

use super::{
    coder::{Coder, Scope},
    effect::{Caller, CodedEffect},
    message::{ShardError, ShardMessage, ShardReply, ShardRequest},
};
use crate::{
    limits::HOLDER_TIMEOUT,
    message::Body,
    types::{Round, Time},
};

/// An unanswered request. The limits on seals, reads and rebuilds bound their number.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    holder: Member,
    since: Time,
    purpose: Purpose,
}

/// What waits for a reply. The ids are those of the seal, the fetch, the rebuild and the page.
#[derive(Clone, Copy, Debug)]
pub(super) enum Purpose {
    Seal(Round),
    Fetch(Round),
    Verification(Round),
    Rebuild(Round),
    Page(Round),
    Deletion,
    /// The next audit shows the result.
    Discard,
}

impl<D: Clone> Scope<'_, '_, D> {
    /// Sends a request to a reachable holder, which may be this device. Returns its id and its record.
    pub(super) fn call(&mut self, holder: Member, purpose: Purpose, request: ShardRequest<D>) -> (Round, Call) {
        let id = self.base.next_round();
        if holder == self.base.own {
            self.emit(CodedEffect::Serve(Caller { primary: holder, epoch: self.base.epoch(), id }, request));
        } else {
            self.base.send(self.cx, holder, Body::Shard(Box::new(ShardMessage::Request(id, request))));
        }
        (id, Call { holder, since: self.cx.now, purpose })
    }
}

impl<D: Clone> Coder<D> {
    pub(super) fn call(
        &mut self,
        scope: &mut Scope<'_, '_, D>,
        holder: Member,
        purpose: Purpose,
        request: ShardRequest<D>,
    ) {
        let (id, call) = scope.call(holder, purpose, request);
        self.calls.insert(id, call);
    }

    pub(super) fn on_reply(&mut self, scope: &mut Scope<'_, '_, D>, from: Member, id: Round, reply: ShardReply<D>) {
        let Some(call) = self.calls.get(&id).copied().filter(|call| call.holder == from) else { return };
        self.calls.remove(&id);
        match call.purpose {
            Purpose::Seal(seal) => self.on_shard_stored(seal, from, &reply),
            Purpose::Fetch(fetch) => self.on_piece(scope, fetch, id, reply),
            Purpose::Verification(rebuild) => self.on_shard_verified(scope, rebuild, &reply),
            Purpose::Rebuild(rebuild) => self.on_rebuilt_shard_stored(scope, rebuild, &reply),
            Purpose::Page(page) => self.on_shards_listed(scope, page, from, reply),
            Purpose::Deletion => self.on_shards_deleted(scope.cx.now, from, &reply),
            Purpose::Discard => {}
        }
    }

    pub(super) fn fail_unanswered_calls(&mut self, scope: &mut Scope<'_, '_, D>) {
        let now = scope.cx.now;
        let has_failed = |call: &Call| now.since(call.since) > HOLDER_TIMEOUT || !self.roster.reaches(call.holder);
        let failed = self.calls.iter().filter(|(_, call)| has_failed(call));
        for (id, holder) in failed.map(|(id, call)| (*id, call.holder)).collect::<Vec<_>>() {
            self.on_reply(scope, holder, id, ShardReply::Failed(ShardError::Refused));
        }
    }
}
