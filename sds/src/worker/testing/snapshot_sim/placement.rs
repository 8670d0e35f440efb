//! The model of the MDM's PG configurations. A PG always keeps an in-sync replica on a node that is present.

use pflex_proto::{ids::ChunkId, pb, sizes_and_chunk_to_pg::pg_of};
use rand::RngExt;

use super::{
    CheckResult, STEPS, World,
    mdm_leader::POOL,
    nodes::{NODES, Nodes},
};
use crate::replication::{Proposal, ProposalReason};

#[derive(Clone, Debug)]
pub(super) struct Pg {
    epoch: u64,
    pub(super) replicas: Vec<usize>,
    /// The primary comes first.
    pub(super) in_sync: Vec<usize>,
}

impl Pg {
    pub(super) fn new(index: usize, copies: usize) -> Self {
        let replicas: Vec<_> = (index..index + copies).map(|node| node % NODES).collect();
        Self { epoch: pflex_proto::near_wrap::SLOW_COUNTER, in_sync: replicas.clone(), replicas }
    }

    pub(super) fn primary(&self) -> usize {
        self.in_sync[0]
    }

    pub(super) fn message(&self, index: u32, nodes: &Nodes) -> pb::Pg {
        pb::Pg {
            id: Some(pb::PgId { pool_id: POOL.0, index }),
            epoch: self.epoch,
            primary_device_id: nodes.member(self.primary()).device.0,
            in_sync: self.in_sync.iter().map(|node| nodes.member(*node).into()).collect(),
            replica_device_ids: self.replicas.iter().map(|node| nodes.member(*node).device.0).collect(),
            volatility: 1,
            ..Default::default()
        }
    }
}

impl World {
    pub(super) fn pg_of(&self, stack: ChunkId) -> usize {
        pg_of(stack.vtree, stack.index, self.leader.pgs.len() as u32).0 as usize
    }

    pub(super) fn is_in_sync(&self) -> bool {
        self.leader.pgs.iter().all(|pg| pg.in_sync.len() == pg.replicas.len())
    }

    /// Returns whether every PG has an in-sync replica on another node.
    pub(super) fn is_dispensable(&self, node: usize) -> bool {
        self.leader.pgs.iter().all(|pg| pg.in_sync != [node])
    }

    /// Answers a primary's proposal with a new epoch. A replica that joins is checked at once, before any later write
    /// can heal it.
    pub(super) fn on_proposal(&mut self, proposal: &Proposal) -> CheckResult {
        let index = proposal.pg.index.0 as usize;
        if self.leader.pgs[index].epoch != proposal.expected_epoch.0 {
            return Ok(());
        }
        match proposal.reason {
            ProposalReason::JoinerSynced(joiner) => {
                let node = joiner.device.0 as usize - 1;
                if self.nodes.member(node) == joiner && self.nodes.is_present(node) {
                    self.leader.pgs[index].in_sync.push(node);
                    self.check_replica(index, node)?;
                    self.note("resync");
                }
            }
            ProposalReason::SecondaryTimedOut(late) if self.absences.is_some() && self.random.random() => {
                self.leader.pgs[index].in_sync.retain(|node| self.nodes.member(*node) != late);
            }
            ProposalReason::SecondaryTimedOut(_) => {
                self.move_primary(index);
                return Ok(());
            }
            ProposalReason::HasNewerWrites(newer) => {
                self.leader.pgs[index].in_sync.sort_by_key(|node| self.nodes.member(*node) != newer);
                self.leader.pgs[index].epoch += 1;
                self.primaries_changed();
                return Ok(());
            }
            other => return Err(format!("PG {index} proposes {other:?}, although no disk has failed")),
        }
        self.leader.pgs[index].epoch += 1;
        self.publish();
        Ok(())
    }

    pub(super) fn move_primary(&mut self, index: usize) {
        let pg = &mut self.leader.pgs[index];
        pg.epoch += 1;
        pg.in_sync.rotate_left(1);
        self.primaries_changed();
    }

    pub(super) fn split_pgs(&mut self) {
        if self.leader.pgs.len() == 4 && self.step > STEPS / 2 {
            self.leader.pgs.iter_mut().for_each(|pg| pg.epoch += 1);
            self.leader.pgs.extend_from_within(..);
            self.primaries_changed();
        }
    }

    /// Opens the epochs after a node has restarted or left. It stays primary only where it is the last replica.
    pub(super) fn demote(&mut self, node: usize, stays_in_sync: bool) {
        for pg in self.leader.pgs.iter_mut().filter(|pg| pg.in_sync.contains(&node)) {
            pg.epoch += 1;
            pg.in_sync.retain(|other| *other != node);
            pg.in_sync.extend(stays_in_sync.then_some(node));
        }
        self.primaries_changed();
    }

    /// Gives an absent node's replica to a node without one, which may still have a stale replica.
    pub(super) fn replace_replica(&mut self, absent: usize) {
        let index = self.random.random_range(0..self.leader.pgs.len());
        let pg = &mut self.leader.pgs[index];
        let free = (0..NODES).find(|node| !pg.replicas.contains(node));
        let Some((free, at)) = free.zip(pg.replicas.iter().position(|node| *node == absent)) else { return };
        pg.replicas[at] = free;
        pg.epoch += 1;
        self.publish();
        self.note("replacement");
    }
}
