//! Commands for peers and replications. The state machine is passive: operators change roles, and the workers of both
//! clusters drive each transfer step by step.

mod after_recovery;
mod events;
mod guards;
pub(super) mod peers;
mod points;
mod receive;
mod roles;
mod settings;

use pflex_proto::ids::SdcId;

use super::{CommandRejection, Context, Effect, done, internal_volumes::InternalUse, validate};
use crate::{
    command::{
        ErrorCode,
        proto::{self, replication_command::Action, worker_step::Step},
    },
    state::{
        feature,
        model::{Replication, Volume},
    },
};

impl feature::Replications {
    pub(super) fn apply_replication(&mut self, context: Context, command: &proto::ReplicationCommand) -> Effect {
        self.topology().check_not_recovering("replication")?;
        match command.action.as_ref().ok_or_else(|| validate::invalid("replication", "the command is empty"))? {
            Action::SetPeer(set) => self.set_peer(context, set),
            Action::RemovePeer(name) => {
                let (peers, replications) = self.peers_mut();
                peers.remove(name, replications)
            }
            Action::ConfirmPeer(confirm) => self.peers_mut().0.confirm(confirm),
            Action::Create(create) => self.create_replication(context, create),
            Action::Change(change) => self.change_replication(context, change),
            Action::Delete(name) => self.delete_replication(name),
            Action::CloneStandby(clone) => self.clone_standby(context, clone),
            Action::Switchover(name) => self.begin_switchover(name),
            Action::Failover(name) => self.fail_over(name),
            Action::Demote(name) => self.demote(context, name),
            Action::AssignWorker(assign) => {
                self.update::<Replication>(assign.replication_id, |it| {
                    if it.is_driven_here() {
                        it.worker = assign.sdc_id;
                    }
                });
                done(assign.replication_id)
            }
            Action::Step(step) => self.apply_worker_step(context, step),
        }
    }

    fn apply_worker_step(&mut self, context: Context, call: &proto::WorkerStep) -> Effect {
        let peer = self
            .peers
            .clusters()
            .get(call.peer_id)
            .filter(|peer| peer.is_paired && peer.has_worker(SdcId(call.sdc_id)));
        let Some(peer) = peer else {
            return Err(refusal(
                "peer",
                &format!("#{}", call.peer_id),
                "it is not paired, or this client is not its worker",
            ));
        };
        let found = self.replication_with_peer(peer.id, &call.uuid).cloned();
        let missing = || {
            let what = "it has no such replication; it may have been deleted on this side";
            CommandRejection::new(ErrorCode::NotFound, format!("peer {}", peer.name), what)
        };
        let step = call.step.as_ref().ok_or_else(|| validate::invalid("replication", "the step is empty"))?;
        let replication = match (found, step) {
            (Some(replication), _) => replication,
            (None, Step::BeginReceive(begin)) => self.new_standby(context, call, &begin.name)?,
            (None, _) => return Err(missing()),
        };
        let is_for_any_worker =
            matches!(step, Step::BeginReceive(_) | Step::PeerIsPrimary(_) | Step::AcceptHandover(_));
        if !is_for_any_worker && replication.worker != call.sdc_id {
            return Err(refuse(&replication, "another worker has taken it over"));
        }
        let id = replication.id;
        match step {
            Step::TakePoint(take) => self.take_point(context, replication, call.point_id, take)?,
            Step::ConfirmPoint(totals) => self.confirm_point(replication, call.point_id, totals)?,
            Step::PeerIsPrimary(is_primary) => self.record_peer_role(replication, *is_primary),
            Step::BeginReceive(begin) => self.begin_receive(context, replication, call, begin)?,
            Step::CheckpointReceive(at) => self.checkpoint_receive(replication, call.point_id, at)?,
            Step::CommitReceive(commit) => self.commit_receive(context, replication, call.point_id, commit)?,
            Step::AcceptHandover(_) => self.accept_handover(replication, call.point_id)?,
        }
        done(id)
    }

    /// Returns what the replications need an internal volume for.
    pub(super) fn replication_volume_use(&self, volume: &Volume, suffix: &str) -> InternalUse {
        let assigned = |replication: &Replication| match replication.worker {
            0 => InternalUse::Kept,
            worker => InternalUse::Assigned(SdcId(worker)),
        };
        if !volume.frozen {
            let receives = |replication: &&Replication| {
                let mut staging = replication.incoming.iter().flat_map(|incoming| &incoming.volumes);
                staging.any(|it| it.staging_volume_id == volume.id.get())
            };
            return self.replications.values().find(receives).map_or(InternalUse::Unused, assigned);
        }
        match volume.snapshot_of.and_then(|owner| self.replication_of(owner)) {
            Some(replication) if !replication.points.iter().any(|point| point.suffix() == suffix) => {
                InternalUse::Unused
            }
            Some(replication) if replication.is_standby => InternalUse::Kept,
            Some(replication) => assigned(replication),
            None => InternalUse::Unused,
        }
    }

    fn named_replication(&self, name: &str) -> Result<Replication, CommandRejection> {
        self.replication_by_name(name).cloned().ok_or_else(|| validate::not_found("replication", name))
    }
}

fn refuse(replication: &Replication, what: impl Into<String>) -> CommandRejection {
    refusal("replication", &replication.name, what)
}

fn refusal(kind: &str, name: &str, what: impl Into<String>) -> CommandRejection {
    CommandRejection::new(ErrorCode::Precondition, format!("{kind} {name}"), what)
}
