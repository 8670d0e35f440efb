//! `pflex mdm recover`: a member that has outlived its quorum restores the cluster from its own log.
//!
//! That log may lack committed entries, so shrinking the membership in place could name an outdated replica as in
//! sync. A restore takes the newest configurations from the servers, and fences the old MDMs (safety rule S19).

use std::time::Duration;

use pflex_common::clock::wall_ms;
use pflex_mdm_core::state::State;
use pflex_mdm_raft::{MemberRecord, MemberStatus};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::StoreUuid,
    pb::{RecoverReply, RecoverRequest},
};
use tonic::Status;
use uuid::Uuid;

use super::{
    member_probe::IDENTIFY_TIMEOUT,
    membership::{Membership, precondition_error},
};

/// A shorter time without a quorum may be an election, or the start of the cluster.
const MIN_OUTAGE: Duration = Duration::from_secs(5);

impl Membership {
    pub(super) async fn continue_alone(&self, request: RecoverRequest) -> Result<RecoverReply, Status> {
        let guard = self.changing.try_lock().ok().filter(|_| !self.mdm.restart().is_cancelled());
        let _guard =
            guard.ok_or_else(|| precondition_error("a recovery or a membership change is in progress".into()))?;
        let others = self.mdm.members().identities(IDENTIFY_TIMEOUT).await;
        let quorum = self.mdm.group().quorum();
        let me = quorum
            .member(quorum.viewer)
            .filter(|me| me.id.get() == request.id && quorum.standing == MemberStatus::Member);
        let me = me.ok_or_else(|| precondition_error(format!("the MDM that answered is not member {}", request.id)))?;
        if quorum.silence < MIN_OUTAGE {
            let why = format!("MDM {} has had a quorum, or has started, in the last {} s", me.id, MIN_OUTAGE.as_secs());
            return Err(precondition_error(format!("{why}; with a quorum, use `pflex mdm replace`")));
        }
        if let Some((id, _)) = others.iter().find(|(_, identity)| identity.is_some()) {
            let remedy = "stop all MDMs but the one that `pflex status` advises";
            return Err(precondition_error(format!("MDM {id} is still running; {remedy}")));
        }
        let revision = self.mdm.group().status().last_log.unwrap_or_default();
        if !request.dry_run {
            // Under a new store uuid this MDM refuses the Raft requests of old members that return after all.
            let group = self.mdm.group().clone();
            let node = MemberRecord { store: StoreUuid(Uuid::new_v4()), ..me.node.clone() };
            let survivor = (me.id, node.store);
            let abandoned = Vec::from_iter(others.iter().map(|(id, _)| *id));
            let former = group.members().get().apis;
            let prepare = move || {
                let (applied, state) = group.read_stale(State::clone);
                let tail = group.commands_after(applied).map_err(failed)?;
                let restored = state.into_restored(&tail, survivor, &abandoned, wall_ms() / 1_000, rand::random());
                group.prepare_next_store(node, &restored.map_err(failed)?.with_former_mdms(former)).map_err(failed)
            };
            tokio::task::spawn_blocking(prepare).await.map_err(failed)??;
            tracing::warn!(revision, "abandoning the other MDMs; restarting as the only member of a restored cluster");
            self.mdm.restart().cancel();
        }
        Ok(RecoverReply { revision, abandoned: others.iter().map(|(id, _)| id.get()).collect() })
    }
}

fn failed(error: impl std::error::Error) -> Status {
    let cause = error.source().map(|cause| format!(": {cause}")).unwrap_or_default();
    grpc_error_status::status(Reason::Internal, format!("{error}{cause}"))
}
