//! This device's state for one PG: its replication core, and the store changes that the core is waiting for.

use std::{collections::VecDeque, sync::Arc};

use pflex_proto::pg_config::PgConfig;

use super::journal_spans::JournalSpans;
use crate::{
    checksummed_payload::Payload,
    replication::{EffectTicket, Pg, erasure::Coding},
    store,
};

/// One placement group's replica on this device.
#[derive(Debug)]
pub(crate) struct LocalReplica {
    pub(crate) core: Pg<Payload>,
    /// The PG configuration last passed to this replica's replication state machine.
    pub(crate) config: Option<Arc<PgConfig>>,
    pub(crate) joiners: Vec<pflex_proto::ids::Member>,
    /// The pool's minimum of in-sync replicas that was last sent to the core.
    pub(crate) min_in_sync: u32,
    /// The holders that were last sent to the core.
    pub(crate) coding: Option<Arc<Coding>>,
    /// The replica's in-flight store changes, each with the store's serial number and the state machine's.
    pub(crate) tickets: VecDeque<(store::Ticket, EffectTicket)>,
    pub(crate) last_submitted: store::Ticket,
    pub(crate) durable: store::Ticket,
    /// The store refused a change. No further changes of this PG are submitted until the core clears the failure
    /// (safety rule S4).
    pub(crate) failed: bool,
    /// The store's revision of its damaged chunks that the core knows.
    pub(crate) damage_revision: u64,
    pub(crate) last_core_ticket: EffectTicket,
    pub(crate) journal: JournalSpans,
}

impl LocalReplica {
    pub(crate) fn new(core: Pg<Payload>) -> Self {
        Self {
            core,
            config: None,
            joiners: Vec::new(),
            min_in_sync: 1,
            coding: None,
            tickets: VecDeque::new(),
            last_submitted: store::Ticket::default(),
            durable: store::Ticket::default(),
            failed: false,
            damage_revision: 0,
            last_core_ticket: EffectTicket::default(),
            journal: JournalSpans::default(),
        }
    }

    /// Returns the replica of a child PG split off this one. All of this PG's changes must be durable.
    pub(crate) fn child(&self, core: Pg<Payload>) -> Self {
        Self { failed: self.failed, ..Self::new(core) }
    }

    /// Records that store changes up to `through` are durable. Returns the core's newest durable ticket if it advanced.
    pub(crate) fn mark_durable(&mut self, through: store::Ticket) -> Option<EffectTicket> {
        self.durable = self.durable.max(through);
        let mut reached = None;
        while let Some((_, core)) = self.tickets.front().filter(|(submitted, _)| *submitted <= self.durable) {
            reached = Some(*core);
            self.tickets.pop_front();
        }
        reached
    }

    /// Marks all in-flight store changes as failed. Returns the id (ticket) under which the PG issued the first.
    pub(crate) fn fail(&mut self) -> EffectTicket {
        self.failed = true;
        let first = self.tickets.front().map_or(EffectTicket(self.last_core_ticket.0 + 1), |(_, core)| *core);
        self.tickets.clear();
        first
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::ids::PgId;

    use super::*;
    use crate::replication;

    #[test]
    fn a_prefix_that_is_durable_is_reported_once() {
        let own = pflex_proto::ids::Member {
            device: Default::default(),
            sds: Default::default(),
            incarnation: pflex_proto::ids::Incarnation(1),
        };
        let leases = replication::Leases::new(own, replication::Time(0));
        let mut replica = LocalReplica::new(Pg::new(PgId::default(), own, Default::default(), &leases));
        replica.tickets.extend([(store::Ticket(5), EffectTicket(1)), (store::Ticket(9), EffectTicket(2))]);
        assert_eq!(replica.mark_durable(store::Ticket(4)), None);
        assert_eq!(replica.mark_durable(store::Ticket(8)), Some(EffectTicket(1)));
        assert_eq!(replica.mark_durable(store::Ticket(8)), None);
        assert_eq!(replica.fail(), EffectTicket(2));
        assert_eq!(replica.mark_durable(store::Ticket(20)), None, "a failed change is never durable");
    }
}
