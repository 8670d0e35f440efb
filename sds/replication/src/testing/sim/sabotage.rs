//! The planted bugs that act from outside the core.

use pflex_proto::ids::Sequence;

use crate::{
    Body, Event, ListCursor, Message, Pg, Time,
    leases::failover_wait::LeaseWaits,
    replica::Role,
    testing::bugs::{Bug, PLANTED},
};

impl<D: Clone> Pg<D> {
    /// Changes an event, or the replica that is about to handle it, as the planted bug requires.
    pub(crate) fn sabotage(&mut self, event: &mut Event<D>) {
        let (Some(bug), base) = (PLANTED.get(), &mut self.base) else { return };
        match (bug, event, &self.role) {
            (Bug::AckFuaFromMemory, Event::Write(write), _) => write.fua = false,
            (Bug::FlushWithOldVolatility, Event::Flush(flush), _) => flush.volatility = base.volatility(),
            (Bug::ReconcileFirstPage, Event::Listed { page, .. }, Role::Primary(primary)) if !primary.is_serving() => {
                page.range.to = ListCursor::End;
            }
            (
                Bug::KeepUndoneOperations,
                Event::Message(Message { body: Body::Fix { chunk, operations, .. }, .. }),
                _,
            ) => {
                *operations = base.operations.entries_for(*chunk);
            }
            (Bug::WatermarkDuringResync, Event::Message(message), Role::Joiner(joiner)) => {
                if let Body::Write { round, committed, .. } = message.body
                    && (message.epoch, round, base.failed) == (base.epoch(), joiner.round(), false)
                {
                    base.committed = base.committed.max(committed);
                }
            }
            _ => {}
        }
    }

    /// Takes from the new PG of a split what the planted bug forgets.
    pub(crate) fn sabotage_child(&mut self) {
        let base = &mut self.base;
        match PLANTED.get() {
            Some(Bug::SplitForgetsOperations) => base.operations.retain_inherited(Sequence(0), |_| false),
            Some(Bug::SplitForgetsOrder) => (base.last, base.floor) = (base.committed, base.committed),
            Some(Bug::SplitForgetsGrants) => (base.config, base.lease_waits) = (None, LeaseWaits::new(Time(0))),
            _ => {}
        }
    }
}
