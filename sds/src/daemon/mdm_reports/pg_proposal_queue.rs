//! The PG configuration changes of all of a server's devices that are waiting to be sent to the MDM.
//!
//! Pure. For each PG only the last proposal for the newest epoch is kept. A proposal that was never sent can be
//! withdrawn, because it cannot commit. So if a joiner disconnects before its join is sent, the join is withdrawn at
//! once and writes do not wait for it (S3: a joiner counts from the proposal until the outcome is known). A proposal
//! that was sent but not answered may have committed, and only the MDM can resolve it.

use std::collections::HashMap;

use pflex_proto::ids::{DeviceId, Epoch, Member, PgId};

use crate::replication::{Proposal, ProposalReason};

/// A data thread's request to the queue of PG configuration proposals for the MDM.
#[derive(Debug)]
pub(crate) enum ProposalRequest {
    /// Queues a device's proposal to change a PG's configuration.
    Submit(DeviceId, Proposal),
    /// Withdraws the unsent proposals that would add this resynced replica to a PG's in-sync set.
    Withdraw(DeviceId, Member),
}

#[derive(Debug)]
struct QueuedProposal {
    device: DeviceId,
    proposal: Proposal,
    sent: bool,
}

/// For each PG, the proposed configuration change that the MDM has not decided yet.
#[derive(Debug, Default)]
pub(crate) struct ProposalQueue(HashMap<PgId, QueuedProposal>);

impl ProposalQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Queues or withdraws PG configuration proposals. Returns the PG and expected epoch of each proposal that it
    /// withdrew.
    pub(crate) fn handle(&mut self, request: ProposalRequest) -> Vec<(PgId, Epoch)> {
        match request {
            ProposalRequest::Submit(device, proposal) => {
                let is_newer = |known: &QueuedProposal| known.proposal.expected_epoch <= proposal.expected_epoch;
                if self.0.get(&proposal.pg).is_none_or(is_newer) {
                    self.0.insert(proposal.pg, QueuedProposal { device, proposal, sent: false });
                }
                Vec::new()
            }
            ProposalRequest::Withdraw(device, joiner) => {
                let reason = ProposalReason::JoinerSynced(joiner);
                let withdrawn = |waiting: &QueuedProposal| {
                    !waiting.sent && (waiting.device, waiting.proposal.reason) == (device, reason)
                };
                let withdrawn = self.0.extract_if(|_, waiting| withdrawn(waiting));
                withdrawn.map(|(pg, waiting)| (pg, waiting.proposal.expected_epoch)).collect()
            }
        }
    }

    /// Returns whether all queued proposals only add a resynced replica to a PG's in-sync set.
    pub(crate) fn has_only_joins(&self) -> bool {
        self.0.values().all(|waiting| matches!(waiting.proposal.reason, ProposalReason::JoinerSynced(_)))
    }

    /// Marks all queued PG proposals as sent to the MDM, and returns them.
    pub(crate) fn mark_sent(&mut self) -> Vec<(DeviceId, Proposal)> {
        self.0.values_mut().for_each(|waiting| waiting.sent = true);
        self.0.values().map(|waiting| (waiting.device, waiting.proposal.clone())).collect()
    }

    /// Removes all queued PG configuration proposals, once the MDM has decided them.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::ids::{Incarnation, PgIndex, PoolId, SdsId};

    use super::*;

    fn pg(index: u32) -> PgId {
        PgId { pool: PoolId(1), index: PgIndex(index) }
    }

    fn member(device: u32) -> Member {
        Member { device: DeviceId(device), sds: SdsId(device), incarnation: Incarnation(1) }
    }

    fn proposal(index: u32, epoch: u64, reason: ProposalReason) -> ProposalRequest {
        let proposal = Proposal { pg: pg(index), expected_epoch: Epoch(epoch), in_sync: Vec::new(), reason };
        ProposalRequest::Submit(DeviceId(1), proposal)
    }

    #[test]
    fn a_join_can_be_withdrawn_only_before_it_is_sent() {
        let join = |index, joiner| proposal(index, 5, ProposalReason::JoinerSynced(member(joiner)));
        let mut proposals = ProposalQueue::default();
        for request in
            [join(1, 2), join(2, 3), join(3, 2), proposal(4, 5, ProposalReason::SecondaryTimedOut(member(2)))]
        {
            assert_eq!(proposals.handle(request), []);
        }
        assert!(!proposals.has_only_joins());
        assert_eq!(
            proposals.handle(ProposalRequest::Withdraw(DeviceId(9), member(2))),
            [],
            "other devices' proposals are not withdrawn"
        );
        let mut withdrawn = proposals.handle(ProposalRequest::Withdraw(DeviceId(1), member(2)));
        withdrawn.sort();
        assert_eq!(withdrawn, [(pg(1), Epoch(5)), (pg(3), Epoch(5))]);
        assert_eq!(proposals.mark_sent().len(), 2);
        // The MDM has not answered the sent proposal, so it may have committed and cannot be withdrawn.
        assert_eq!(
            proposals.handle(ProposalRequest::Withdraw(DeviceId(1), member(3))),
            [],
            "a sent proposal may have committed"
        );
        assert_eq!(proposals.mark_sent().len(), 2, "the proposal is sent again");
        // The same PG's next proposal has not been sent, so it can be withdrawn.
        assert_eq!(proposals.handle(proposal(2, 6, ProposalReason::JoinerSynced(member(3)))), []);
        assert_eq!(proposals.handle(proposal(2, 5, ProposalReason::Activation)), []);
        assert_eq!(proposals.handle(ProposalRequest::Withdraw(DeviceId(1), member(3))), [(pg(2), Epoch(6))]);
        proposals.clear();
        assert!(proposals.is_empty() && proposals.has_only_joins());
    }
}
