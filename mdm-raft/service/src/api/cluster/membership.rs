//! Online Raft membership changes: adding, removing and replacing MDMs.
//!
//! A change outlasts one request, because a new member first catches up as a learner and only then votes. Each call
//! therefore takes one step and reports progress, and the caller repeats it until done. All durable progress is in the
//! Raft log, so any leader can continue, and a lost reply is harmless.
//!
//! The leader never removes itself: it transfers leadership first, and the next call goes to its successor.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use pflex_common::net::Endpoint;
use pflex_mdm_core::{
    command::{Body, SPARES_VERSION, proto},
    planner::voters::{MAX_VOTERS, voters_after_removal},
};
use pflex_mdm_raft::{MemberRecord, group::GroupStatus};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::{MdmId, StoreUuid},
    pb::{self, AddNodeRequest, ChangeMembersReply},
};
use tokio::sync::MutexGuard;
use tonic::Status;

use super::{
    member_probe::{IDENTIFY_TIMEOUT, MemberProbe, connect},
    service::{BUSY_RETRY_MS, membership_error},
};
use crate::api::{Call, Mdm};

/// The leader sends every entry to each spare too.
const MAX_SPARES: usize = 4;
/// A learner within this many Raft log entries of the leader counts as caught up; under load the lag never reaches
/// zero.
const CAUGHT_UP_LAG: u64 = 64;
/// The longest wait per call for a new MDM (a Raft learner) to catch up; below the clients' 1.5 s timeout per attempt.
const STEP_TIMEOUT: Duration = Duration::from_millis(700);
/// How long the former address of a member that moves has to answer; also below the clients' timeout.
const FORMER_ADDRESS_TIMEOUT: Duration = Duration::from_millis(700);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// Changes who the Raft group's members are.
#[derive(Clone)]
pub(crate) struct Membership {
    pub(super) mdm: Mdm,
    /// Allows one change at a time.
    pub(super) changing: Arc<tokio::sync::Mutex<()>>,
}

/// Returns whether an existing Raft member has the API address given in a request to add an MDM.
fn has_address(member: &MemberRecord, request: &AddNodeRequest) -> bool {
    let endpoint = |address: &str| address.parse::<Endpoint>().ok();
    endpoint(&member.api_address) == endpoint(&request.api_address)
}

impl MemberProbe {
    pub(in crate::api) fn admits_spare(&self) -> bool {
        self.spares(&self.mdm.group().status()).len() < MAX_SPARES
    }

    fn spares(&self, group: &GroupStatus) -> BTreeSet<MdmId> {
        let mut spares = self.mdm.read_local(|state| state.admin().spare_mdms());
        spares.retain(|id| group.members.contains_key(id) && !is_voter(group, *id));
        spares
    }
}

impl Membership {
    pub(in crate::api) fn new(mdm: &Mdm) -> Self {
        Self { mdm: mdm.clone(), changing: Arc::default() }
    }

    /// Makes an MDM a voter or a spare, or takes the next step towards that. An MDM at the address of another member is
    /// that member's reinstalled host, and takes its place.
    pub(in crate::api) async fn add_member(
        &self,
        call: &Call,
        request: AddNodeRequest,
    ) -> Result<ChangeMembersReply, Status> {
        let _guard = self.begin_change(call).await?;
        let id = new_id(request.id)?;
        let group = self.mdm.group().status();
        if request.moves {
            return self.move_member(call, &group, &request).await;
        }
        let predecessor = group.members.iter().find(|(other, node)| **other != id && has_address(node, &request));
        if let Some((old, _)) = predecessor {
            // Only the new MDM's answer at that address shows that the old one is gone.
            self.identify_mdm(&request).await?;
            return self.replace(call, &group, *old, request).await;
        }
        let spares = self.mdm.members().spares(&group);
        if is_voter(&group, id) || (spares.contains(&id) && request.if_not_member) {
            self.check_same_mdm(&group, &request).await?;
            if request.spare && !request.if_not_member {
                return Err(precondition_error(format!("MDM {id} is a voting member; remove it first")));
            }
        } else {
            let mut voters = voters(&group);
            voters.insert(id);
            if request.spare && !spares.contains(&id) && spares.len() >= MAX_SPARES {
                return Err(precondition_error(format!(
                    "a cluster has at most {MAX_SPARES} spare MDMs; remove one first"
                )));
            }
            if !request.spare && voters.len() > MAX_VOTERS {
                return Err(precondition_error(format!(
                    "a cluster has at most {MAX_VOTERS} voting MDMs; remove one first"
                )));
            }
            if let Some(waiting) = self.catch_up_learner(call, &group, &request, None).await? {
                return Ok(waiting);
            }
            if !request.spare {
                self.mdm.members().require_new_voter(id, &voters).await?;
                self.mdm.members().require_strength(id, &voters).await?;
                self.change_voters(call, voters).await?;
            }
        }
        let group = self.mdm.group().status();
        let role = if is_voter(&group, id) { "voting member" } else { "spare" };
        Ok(done_reply(&group, format!("MDM {id} is a {role}")))
    }

    /// Removes an MDM from the Raft group, or takes the next step towards that. Succeeds if the id is not a member.
    pub(in crate::api) async fn remove_member(
        &self,
        call: &Call,
        request: pb::RemoveNodeRequest,
    ) -> Result<ChangeMembersReply, Status> {
        let _guard = self.begin_change(call).await?;
        let id = MdmId(request.id);
        let group = self.mdm.group().status();
        if !group.members.contains_key(&id) {
            self.record_missed_removal(call, &group, id).await?;
            return Ok(done_reply(&group, format!("MDM {id} is not a member of this cluster")));
        }
        if !is_voter(&group, id) {
            self.remove_learner(call, id).await?;
            self.record_removal(call, &group, id, format!("MDM {id} was removed; it had no vote")).await?;
            return Ok(done_reply(&self.mdm.group().status(), format!("MDM {id} was removed")));
        }
        let mut remaining = voters(&group);
        remaining.remove(&id);
        if remaining.is_empty() {
            return Err(precondition_error(format!("MDM {id} is the only one; add another first")));
        }
        let mut target = voters_after_removal(&self.mdm.members().probed_quorum().await, id, request.shrink);
        let confirmed = match target.difference(&remaining).next() {
            Some(spare) => self.mdm.members().require_new_voter(*spare, &target).await,
            None if request.force => Ok(()),
            None => self.mdm.members().require_live_majority(&target).await,
        };
        match confirmed {
            Err(_) if request.force => target.clone_from(&remaining),
            confirmed => confirmed?,
        }
        if !request.force {
            self.mdm.members().require_majority_outside_maintenance(&target)?;
        }
        if id == group.id {
            return self.step_down(call, &remaining).await;
        }
        let mut what = format!("MDM {id} was removed");
        if let Some(spare) = target.difference(&remaining).next() {
            what += &format!(", and spare MDM {spare} took its vote");
        }
        if let Some(&demoted) = remaining.difference(&target).next() {
            // Raft keeps either all former voters as learners or none, so the removed one is a spare for a moment.
            let spares = vec![id.get(), demoted.get()];
            let shrinks = format!("the voters shrink to {}", target.len());
            self.record_members(call, &group, None, proto::RecordMdms { spares, what: shrinks, ..Default::default() })
                .await?;
            self.mdm.group().set_voters(target, true).await.map_err(membership_error)?;
            self.remove_learner(call, id).await?;
            what += &format!(", and MDM {demoted} became a spare");
        } else {
            self.change_voters(call, target).await?;
        }
        self.record_removal(call, &group, id, what.clone()).await?;
        let survived = match self.mdm.group().quorum().failures_survived() {
            None | Some(0) => "no MDM failure".to_owned(),
            Some(1) => "1 MDM failure".to_owned(),
            Some(failures) => format!("{failures} MDM failures"),
        };
        Ok(done_reply(&self.mdm.group().status(), format!("{what}; the quorum survives {survived}")))
    }

    /// Replaces an MDM with a new one in a single joint-consensus change, so that the number of voters stays the same.
    pub(in crate::api) async fn replace_member(
        &self,
        call: &Call,
        request: pb::ReplaceNodeRequest,
    ) -> Result<ChangeMembersReply, Status> {
        let _guard = self.begin_change(call).await?;
        let old = MdmId(request.old);
        let new = request.new.ok_or_else(|| {
            grpc_error_status::status(Reason::Invalid, "the request does not specify the new MDM to add to the cluster")
        })?;
        let id = new_id(new.id)?;
        if id == old {
            let what = format!("MDM {id} must be replaced under a new id; run `pflex cluster replace-node {old} NEW`");
            return Err(grpc_error_status::status(Reason::Invalid, what));
        }
        let group = self.mdm.group().status();
        if is_voter(&group, id) && group.members.contains_key(&old) && !self.is_replacing(&group, old, id) {
            return Err(precondition_error(format!(
                "MDM {id} has a vote already; name a spare or a new MDM, or use `pflex mdm remove mdm{old}`"
            )));
        }
        self.replace(call, &group, old, new).await
    }

    /// Whether the voter `new` has got its vote in the place of the member `old`.
    fn is_replacing(&self, group: &GroupStatus, old: MdmId, new: MdmId) -> bool {
        self.mdm.read_local(|state| {
            // Expires after 0.7: beside 0.6.0 nothing is recorded, so every state that a replacement passes must do.
            let may_be_unrecorded = !state.has_content_checks() && (!is_voter(group, old) || voters(group).len() == 2);
            may_be_unrecorded || state.admin().mdm_successors().get(&old) == Some(&new)
        })
    }

    /// Precedes the change of the voters, so that any leader accepts the repeated request.
    async fn record_successor(&self, call: &Call, group: &GroupStatus, old: MdmId, new: MdmId) -> Result<(), Status> {
        if !self.mdm.read_local(|state| state.has_content_checks()) {
            return Ok(());
        }
        let what = format!("MDM {new} is taking the place of MDM {old}");
        let record = proto::RecordMdms { replaced: old.get(), successor: new.get(), what, ..Default::default() };
        self.record_members(call, group, None, record).await
    }

    /// Records the new addresses of a member, which must answer there with its own store.
    async fn move_member(
        &self,
        call: &Call,
        group: &GroupStatus,
        request: &AddNodeRequest,
    ) -> Result<ChangeMembersReply, Status> {
        let id = MdmId(request.id);
        let Some(before) = group.members.get(&id) else {
            return Err(grpc_error_status::status(Reason::NotFound, format!("MDM {id} is not a member")));
        };
        let node = self.identify_mdm(request).await?;
        if node.store != before.store {
            return Err(store_lost(id));
        }
        let what = format!("MDM {id} is at {}", node.api_address);
        if node == *before {
            return Ok(done_reply(group, what));
        }
        if let Some((other, _)) =
            group.members.iter().find(|(other, it)| **other != id && shares_address_or_store(it, &node))
        {
            return Err(precondition_error(format!("MDM {other} has the same address as MDM {id}; remove it first")));
        }
        // Two copies of one store could vote twice in a term (safety rule S18).
        let former = self
            .mdm
            .members()
            .identity_of(id, before, FORMER_ADDRESS_TIMEOUT)
            .await
            .and_then(|identity| identity.addresses);
        if former.is_some_and(|former| former.api != node.api_address) {
            return Err(precondition_error(format!("MDM {id} still runs at {}; stop it there", before.api_address)));
        }
        self.record_members(call, group, None, proto::RecordMdms { what: what.clone(), ..Default::default() }).await?;
        self.mdm.group().move_member(id, node).await.map_err(membership_error)?;
        Ok(done_reply(&self.mdm.group().status(), what))
    }

    /// Takes the next step towards giving `new` the role of `old`, and removing `old`.
    async fn replace(
        &self,
        call: &Call,
        group: &GroupStatus,
        old: MdmId,
        mut new: AddNodeRequest,
    ) -> Result<ChangeMembersReply, Status> {
        let id = MdmId(new.id);
        let spares = self.mdm.members().spares(group);
        // A repeated call finds only the new member.
        let was_member = self.mdm.read_local(|state| state.mdm_stores().contains_key(&old));
        if !(group.members.contains_key(&old) || (was_member && (is_voter(group, id) || spares.contains(&id)))) {
            let what = format!("MDM {old} is not a member; `pflex mdm list` shows the members");
            return Err(grpc_error_status::status(Reason::NotFound, what));
        }
        new.spare = !is_voter(group, old) && !is_voter(group, id) && (spares.contains(&old) || spares.contains(&id));
        if is_voter(group, id) {
            self.check_same_mdm(group, &new).await?;
        } else if let Some(waiting) = self.catch_up_learner(call, group, &new, Some(old)).await? {
            return Ok(waiting);
        }
        let mut target = voters(group);
        target.extend((!new.spare).then_some(id));
        target.remove(&old);
        if old == group.id {
            // The leader is being replaced and must hand over first. If it is the only voter, the new node must become
            // a voter before that.
            let mut remaining = voters(group);
            remaining.remove(&old);
            if remaining.is_empty() {
                let both = [old, id].into();
                self.mdm.members().require_new_voter(id, &both).await?;
                self.record_successor(call, group, old, id).await?;
                self.change_voters(call, both).await?;
                return Ok(progress_reply(group, format!("MDM {id} is a voting member alongside MDM {old}"), 0));
            }
            self.mdm.members().require_new_voter(id, &target).await?;
            self.mdm.members().require_strength(id, &target).await?;
            return self.step_down(call, &remaining).await;
        }
        if target != voters(group) {
            self.mdm.members().require_new_voter(id, &target).await?;
            self.mdm.members().require_strength(id, &target).await?;
            self.record_successor(call, group, old, id).await?;
            self.change_voters(call, target).await?;
        }
        if group.members.contains_key(&old) {
            if !is_voter(group, old) {
                self.remove_learner(call, old).await?;
            }
            self.record_removal(call, group, old, format!("MDM {id} replaced MDM {old}")).await?;
        } else {
            self.record_missed_removal(call, group, old).await?;
        }
        Ok(done_reply(&self.mdm.group().status(), format!("MDM {id} replaced MDM {old}")))
    }

    /// Locks out other membership changes, and first completes any that an earlier leader left unfinished. Leader only.
    pub(super) async fn begin_change(&self, call: &Call) -> Result<MutexGuard<'_, ()>, Status> {
        self.mdm.require_leader()?;
        let busy = || {
            grpc_error_status::overloaded(
                "another membership change is in progress; add or remove MDMs after it has finished",
                BUSY_RETRY_MS,
            )
        };
        let guard = self.changing.try_lock().map_err(|_| busy())?;
        if !call.is_dry_run() {
            self.mdm.group().finish_joint_consensus().await.map_err(membership_error)?;
        }
        Ok(guard)
    }

    async fn change_voters(&self, call: &Call, voters: BTreeSet<MdmId>) -> Result<(), Status> {
        call.stop_if_dry_run()?;
        self.mdm.group().change_voters(voters).await.map_err(membership_error)
    }

    async fn remove_learner(&self, call: &Call, id: MdmId) -> Result<(), Status> {
        call.stop_if_dry_run()?;
        self.mdm.group().remove_learners([id].into()).await.map_err(membership_error)
    }

    /// Adds the new MDM as a Raft learner and waits briefly for it to catch up. Returns the progress, or `None` once it
    /// has caught up. It may have the addresses of the member that it `replaces`.
    async fn catch_up_learner(
        &self,
        call: &Call,
        group: &GroupStatus,
        request: &AddNodeRequest,
        replaces: Option<MdmId>,
    ) -> Result<Option<ChangeMembersReply>, Status> {
        let id = MdmId(request.id);
        let spares = self.mdm.members().spares(group);
        let as_spare = Vec::from_iter(request.spare.then_some(request.id));
        let others = || group.members.iter().filter(|(other, _)| Some(**other) != replaces);
        if group.members.contains_key(&id) {
            self.check_same_mdm(group, request).await?;
            if request.spare && !spares.contains(&id) {
                self.record_members(
                    call,
                    group,
                    None,
                    proto::RecordMdms { spares: as_spare, what: format!("MDM {id} is a spare"), ..Default::default() },
                )
                .await?;
            }
        } else {
            if let Some((other, _)) = others().find(|(other, _)| !is_voter(group, **other) && !spares.contains(other)) {
                let what = format!(
                    "MDM {other} is still being added; repeat its `pflex cluster add-node` to finish, or remove it \
                     first"
                );
                return Err(precondition_error(what));
            }
            let node = self.identify_mdm(request).await?;
            if let Some((other, _)) = others().find(|(_, member)| shares_address_or_store(member, &node)) {
                return Err(precondition_error(format!(
                    "MDM {other} has the same address or store as MDM {id}; give another address, or first run \
                     `pflex cluster remove-node {other}` and then `pflex cluster add-node`"
                )));
            }
            let role = if request.spare { " as a spare" } else { "" };
            let what = format!("MDM {id} is being added at {}{role}", node.api_address);
            self.record_members(
                call,
                group,
                Some((id, node.store)),
                proto::RecordMdms { spares: as_spare, what, ..Default::default() },
            )
            .await?;
            self.mdm.group().add_learner(id, node, None).await.map_err(membership_error)?;
        }
        let lag = self.mdm.group().wait_for_log(id, CAUGHT_UP_LAG, STEP_TIMEOUT).await;
        let what = format!("MDM {id} is catching up, {lag} log entries behind");
        Ok((lag > CAUGHT_UP_LAG).then(|| progress_reply(&self.mdm.group().status(), what, lag)))
    }

    /// Queries the new MDM's identity, and refuses a wrong cluster, a wrong id or an unreachable address.
    async fn identify_mdm(&self, request: &AddNodeRequest) -> Result<MemberRecord, Status> {
        let id = MdmId(request.id);
        let endpoint: Endpoint = request
            .api_address
            .parse()
            .map_err(|error| grpc_error_status::status(Reason::Invalid, format!("MDM {id}: {error}")))?;
        let identity = match self.mdm.members().identity_at(&endpoint, id, IDENTIFY_TIMEOUT).await {
            Ok(identity) => identity,
            Err(error) => {
                let what = format!("no MDM responds at {endpoint} ({})", error.message());
                let what = format!("{what}; start it with `pflex mdm --config FILE` and a `join` section");
                return Err(precondition_error(what));
            }
        };
        if identity.cluster_id != self.mdm.cluster().as_bytes() {
            let what = format!("the MDM at {endpoint} belongs to another cluster");
            return Err(grpc_error_status::status(Reason::WrongCluster, what));
        }
        if identity.id != id.get() {
            return Err(precondition_error(format!("the MDM at {endpoint} is MDM {}, not MDM {id}", identity.id)));
        }
        let used = self.mdm.read_local(|state| state.position().command_version_used);
        if identity.command_version < used.max(if request.spare { SPARES_VERSION } else { 0 }) {
            let what = format!("MDM {id} runs release {}, which is too old for this cluster", identity.version);
            return Err(precondition_error(format!("{what}; upgrade it first")));
        }
        let store = StoreUuid::from_slice(&identity.store).map_err(|why| {
            grpc_error_status::status(Reason::Internal, format!("MDM {id} sent an invalid store uuid: {why}"))
        })?;
        let advertised = identity.addresses.unwrap_or_default().raft;
        let raft_address = if request.raft_address.is_empty() { advertised } else { request.raft_address.clone() };
        let advertised = [&endpoint.to_string(), &raft_address].map(|address| address.parse::<Endpoint>());
        if let Some(wildcard) = advertised.iter().flatten().find(|endpoint| endpoint.is_wildcard()) {
            let what = format!("{wildcard} is a wildcard address");
            return Err(precondition_error(format!("{what}; use an address that the other MDMs can reach")));
        }
        if connect(&raft_address, self.mdm.group().tls().networks()).await.is_err() {
            let what = format!("the leader cannot reach MDM {id} on its Raft port at {raft_address}");
            return Err(precondition_error(format!("{what}; check the address and the firewall")));
        }
        Ok(MemberRecord { raft_address, api_address: endpoint.to_string(), store })
    }

    /// Checks that the MDM at the requested address is the existing member with that id (safety rule S18). A member
    /// that is unreachable at its own address passes: its store uuid was verified when it was added, and its peers keep
    /// verifying it.
    async fn check_same_mdm(&self, group: &GroupStatus, request: &AddNodeRequest) -> Result<(), Status> {
        let Some(member) = group.members.get(&MdmId(request.id)) else { return Ok(()) };
        let found = match self.identify_mdm(request).await {
            Ok(found) => found,
            Err(error)
                if grpc_error_status::reason(&error) == Some(Reason::Precondition) && has_address(member, request) =>
            {
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        if found.store != member.store {
            return Err(store_lost(MdmId(request.id)));
        }
        if found.api_address != member.api_address || found.raft_address != member.raft_address {
            let what =
                format!("MDM {} is already a member at {} and {}", request.id, member.api_address, member.raft_address);
            return Err(grpc_error_status::status(Reason::AlreadyExists, what));
        }
        Ok(())
    }

    /// Transfers leadership to an MDM in `remaining`. Always fails, at best with the error that redirects the caller.
    async fn step_down<T>(&self, call: &Call, remaining: &BTreeSet<MdmId>) -> Result<T, Status> {
        let successor = self.mdm.members().live_successor(remaining).await?;
        call.stop_if_dry_run()?;
        let mut leader = self.mdm.group().leader();
        self.mdm.group().transfer_leader(successor).await.map_err(membership_error)?;
        let transferred = leader.wait_for(|view| !view.is_leader && view.leader.is_some());
        drop(tokio::time::timeout(TRANSFER_TIMEOUT, transferred).await);
        Err(self.mdm.not_leader())
    }

    /// Records in the replicated state that an MDM was removed, if an earlier leader changed only the Raft membership.
    /// Until then the removed MDM's certificate stays valid.
    async fn record_missed_removal(&self, call: &Call, group: &GroupStatus, id: MdmId) -> Result<(), Status> {
        if self.mdm.read_local(|state| state.auth().may_rejoin(id)) {
            self.record_removal(call, group, id, format!("MDM {id} was removed")).await?;
        }
        Ok(())
    }

    pub(super) async fn record_removal(
        &self,
        call: &Call,
        group: &GroupStatus,
        id: MdmId,
        what: String,
    ) -> Result<(), Status> {
        self.record_members(
            call,
            group,
            None,
            proto::RecordMdms { removed: vec![id.get()], what, ..Default::default() },
        )
        .await
    }

    /// Proposes `record` with the store (data directory uuid) of each member and of `new`. Fails if the new id ever
    /// belonged to another store.
    pub(super) async fn record_members(
        &self,
        call: &Call,
        group: &GroupStatus,
        new: Option<(MdmId, StoreUuid)>,
        record: proto::RecordMdms,
    ) -> Result<(), Status> {
        let stores = group.members.iter().map(|(id, node)| (*id, node.store)).chain(new);
        let stores = stores.map(|(id, store)| proto::MdmStore { id: id.get(), store: store.as_bytes().to_vec() });
        call.propose(None, Body::RecordMdms(proto::RecordMdms { stores: stores.collect(), ..record })).await.map(drop)
    }
}

fn voters(group: &GroupStatus) -> BTreeSet<MdmId> {
    group.voters.last().cloned().unwrap_or_default()
}

fn is_voter(group: &GroupStatus, id: MdmId) -> bool {
    group.voters.iter().any(|voters| voters.contains(&id))
}

fn shares_address_or_store(member: &MemberRecord, node: &MemberRecord) -> bool {
    member.raft_address == node.raft_address || member.api_address == node.api_address || member.store == node.store
}

fn new_id(id: u64) -> Result<MdmId, Status> {
    match id {
        0 => Err(grpc_error_status::status(Reason::Invalid, "MDM ids begin at 1, got 0")),
        id => Ok(MdmId(id)),
    }
}

pub(super) fn precondition_error(what: String) -> Status {
    grpc_error_status::status(Reason::Precondition, what)
}

/// Returns the error for an MDM whose data directory was lost and recreated under the same id.
fn store_lost(id: MdmId) -> Status {
    let what = format!("MDM id {id} belongs to another store; an MDM that lost its store must rejoin under a");
    grpc_error_status::status(
        Reason::AlreadyExists,
        format!("{what} new id: run `pflex cluster replace-node {id} NEW`"),
    )
}

fn done_reply(group: &GroupStatus, what: String) -> ChangeMembersReply {
    ChangeMembersReply { done: true, ..progress_reply(group, what, 0) }
}

fn progress_reply(group: &GroupStatus, what: String, lag: u64) -> ChangeMembersReply {
    let voters = voters(group).into_iter().map(MdmId::get).collect();
    ChangeMembersReply { done: false, step: what, lag, voters }
}
