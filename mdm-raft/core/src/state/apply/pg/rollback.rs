//! Excludes a replica that returned without committed writes because its files were rolled back (safety rule S26).
//!
//! The primary, which may be that replica itself, detects this by comparing the replicas and reports it. The replica
//! leaves the in-sync set even if no other is alive, and stops being a fallback (S11), so it can never be chosen as
//! primary. It is then resynced. If no other replica is alive, the placement group waits for one that has the writes,
//! or for an operator to force-promote the stale one (S12).

use pflex_proto::ids::{DeviceId, Member, PgId, SdsId};

use crate::{
    command::proto,
    state::{feature, model::Pg},
};

impl feature::Pgs {
    /// Removes the replica that a primary's proposal reports as rolled back from its placement group's in-sync set.
    pub(in crate::state::apply) fn exclude_rolled_back_replica(
        &mut self,
        sds: SdsId,
        id: PgId,
        proposal: &proto::Proposal,
    ) -> Result<(), String> {
        let older = DeviceId(proposal.lost_writes_device_id);
        let pg = self.check_proposer(sds, id, proposal.expected_epoch)?;
        let others = |members: &[Member]| -> Vec<Member> {
            members.iter().copied().filter(|member| member.device != older).collect()
        };
        if pg.config.member(older).is_none() {
            return Err(format!("device {older} is not in sync"));
        }
        let in_sync = Some(others(&pg.config.in_sync)).filter(|others| !others.is_empty());
        let rest = in_sync.unwrap_or_else(|| others(&pg.fallbacks));
        if rest.is_empty() {
            return Err(format!("device {older} has the only in-sync replica"));
        }
        self.update::<Pg>(id, |pg| pg.remove_fallback(older));
        let Some(pg) = self.pgs.get(id) else { return Ok(()) };
        let alive = self.next_in_sync_set(pg, &rest, &pg.lost_unflushed);
        let stays = pg.config.primary.filter(|device| alive.iter().any(|member| member.device == *device));
        let primary = stays.or_else(|| self.pick_next_primary(&alive, &self.primary_counts()));
        let assignment = if primary.is_some() { pg.assignment() } else { self.rebuild().assignment_after_cancel(pg) };
        self.open_epoch_with_assignment(id, assignment, if alive.is_empty() { rest } else { alive }, primary);
        // The new epoch recorded all previously in-sync replicas as having every write, which the rolled-back one does
        // not.
        self.update::<Pg>(id, |pg| pg.remove_fallback(older));
        Ok(())
    }
}
