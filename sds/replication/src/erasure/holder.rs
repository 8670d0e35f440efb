//! The holder's side: fences the primary's requests by epoch and incarnation (E7), and passes them to the store.
//!
//! These messages take no part in the replicas' fencing: a refusal crosses epochs, so that the primary need not wait
//! for a holder whose map is late.

use pflex_proto::ids::{Epoch, Member};

use super::{
    coder::Scope,
    effect::{Caller, CodedEffect},
    message::{ShardError, ShardMessage, ShardReply, ShardRequest},
};
use crate::{
    effect::Effect,
    message::Body,
    replica::{Pg, Role},
    state::Cx,
    types::Round,
};

impl<D: Clone> Pg<D> {
    pub(crate) fn on_shard_message(
        &mut self,
        cx: &mut Cx<'_, D>,
        (from, to, epoch): (Member, Member, Epoch),
        message: ShardMessage<D>,
    ) {
        if epoch > self.base.epoch() {
            cx.emit(Effect::FetchConfig { pg: self.base.id, at_least: epoch });
        }
        match message {
            ShardMessage::Request(id, request) => {
                let caller = Caller { primary: from, epoch, id };
                if to == self.base.own && self.serves(caller) && self.fits_position(&request) {
                    cx.emit(Effect::Coded(Box::new(CodedEffect::Serve(caller, request))));
                } else {
                    self.reply(cx, caller, ShardReply::Failed(ShardError::Refused));
                }
            }
            ShardMessage::Reply(id, reply) => self.on_shard_reply(cx, from, id, reply),
        }
    }

    /// Passes on the store's answer. In a later epoch it may show deletions that the caller knows nothing of.
    pub(super) fn on_served(&mut self, cx: &mut Cx<'_, D>, caller: Caller, reply: ShardReply<D>) {
        let reply = if self.serves(caller) { reply } else { ShardReply::Failed(ShardError::Refused) };
        self.reply(cx, caller, reply);
    }

    /// A replica that is paused for a PG split has no role, and its shards are about to be divided.
    fn serves(&self, caller: Caller) -> bool {
        let Some(config) = self.base.config.as_ref().filter(|_| !matches!(self.role, Role::Outside)) else {
            return false;
        };
        config.epoch == caller.epoch && config.primary_member() == Some(caller.primary)
    }

    fn fits_position(&self, request: &ShardRequest<D>) -> bool {
        let Some(coding) = self.base.coding() else { return false };
        let Some(own) = coding.holders.iter().find(|holder| holder.device == self.base.own.device) else {
            return false;
        };
        let ShardRequest::Put { header, position, .. } = request else { return true };
        (header.scheme(), *position) == (coding.scheme, own.position)
    }

    fn reply(&mut self, cx: &mut Cx<'_, D>, caller: Caller, reply: ShardReply<D>) {
        if caller.primary == self.base.own {
            return self.on_shard_reply(cx, caller.primary, caller.id, reply);
        }
        self.base.send(cx, caller.primary, Body::Shard(Box::new(ShardMessage::Reply(caller.id, reply))));
    }

    fn on_shard_reply(&mut self, cx: &mut Cx<'_, D>, from: Member, id: Round, reply: ShardReply<D>) {
        if let (Role::Primary(primary), Some(coder)) = (&mut self.role, &mut self.coder) {
            coder.on_reply(&mut Scope { primary, base: &mut self.base, cx }, from, id, reply);
        }
    }
}
