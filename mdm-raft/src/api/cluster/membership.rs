//! Online Raft membership changes: adding, removing and replacing MDMs.
//!
//! A change outlasts one request, because a new member first catches up as a learner and only then votes. Each call
//! therefore takes one step and reports progress, and the caller repeats it until done. All durable progress is in the
//! Raft membership, so any leader can continue, and a lost reply is harmless.
//!
//! The leader never removes itself: it transfers leadership first, and the next call goes to its successor.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pflex_common::{
    certificate::ProcessRole,
    net::{Endpoint, ExpectedPeer},
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::{MdmId, StoreUuid},
    pb::{self, AddNodeRequest, ChangeMembersReply, cluster_client::ClusterClient},
};
use tokio::sync::MutexGuard;
use tonic::{Request, Status};

use crate::{
    api::{Api, cluster, dry_run},
    command::{Body, FIRST_VERSION, LAYERS_VERSION, proto, version_by_release::command_version_of},
    raft::{MdmNode, group::GroupStatus},
    state::State,
};

/// Each voter adds replication work to every write, and seven already tolerate three failures.
const MAX_VOTERS: usize = 7;
/// A learner within this many Raft log entries of the leader counts as caught up; under load the lag never reaches
/// zero.
const CAUGHT_UP_LAG: u64 = 64;
/// The longest wait per call for a new MDM (a Raft learner) to catch up; below the clients' 1.5 s timeout per attempt.
const STEP_TIMEOUT: Duration = Duration::from_millis(700);
/// The timeout of an `Identify` call, which asks another MDM who it is.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(1);
/// The connect timeout when probing an MDM's Raft port.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns whether an existing Raft member has the API address given in a request to add an MDM.
fn has_address(member: &MdmNode, request: &AddNodeRequest) -> bool {
    let endpoint = |address: &str| address.parse::<Endpoint>().ok();
    endpoint(&member.api_address) == endpoint(&request.api_address)
}

impl Api {
    /// Makes an MDM a Raft voter, or takes the next step towards it.
    pub(in crate::api) async fn add_member(&self, request: AddNodeRequest) -> Result<ChangeMembersReply, Status> {
        let _guard = self.begin_change().await?;
        let id = new_id(request.id)?;
        let group = self.group().status();
        if is_voter(&group, id) {
            self.check_same_node(&group, &request).await?;
            return Ok(done_reply(&group, format!("MDM {id} is a voting member")));
        }
        let mut voters = voters(&group);
        voters.insert(id);
        if voters.len() > MAX_VOTERS {
            return Err(precondition_error(format!(
                "a cluster has at most {MAX_VOTERS} voting MDMs; remove one first"
            )));
        }
        if let Some(waiting) = self.catch_up_learner(&group, &request).await? {
            return Ok(waiting);
        }
        self.change_voters(voters).await?;
        Ok(done_reply(&self.group().status(), format!("MDM {id} is a voting member")))
    }

    /// Removes an MDM from the Raft group, or takes the next step towards that. Succeeds if the id is not a member.
    pub(in crate::api) async fn remove_member(
        &self,
        request: pb::RemoveNodeRequest,
    ) -> Result<ChangeMembersReply, Status> {
        let _guard = self.begin_change().await?;
        let id = MdmId(request.id);
        let group = self.group().status();
        if !group.members.contains_key(&id) {
            self.record_missed_removal(&group, id).await?;
            return Ok(done_reply(&group, format!("MDM {id} is not a member of this cluster")));
        }
        if !is_voter(&group, id) {
            dry_run::stop_if_dry_run()?;
            self.group()
                .remove_learners([id].into())
                .await
                .map_err(cluster::status_and_admin_service::membership_error)?;
            self.record_members(&group, None, Some(id), format!("MDM {id} was removed before it became a voter"))
                .await?;
            return Ok(done_reply(&self.group().status(), format!("MDM {id} was removed")));
        }
        let mut remaining = voters(&group);
        remaining.remove(&id);
        if remaining.is_empty() {
            return Err(precondition_error(format!("MDM {id} is the only one; add another first")));
        }
        if !request.force {
            check_majority_reachable(&group, &remaining).await?;
        }
        if id == group.id {
            return Err(self.step_down(&group, &remaining).await);
        }
        self.change_voters(remaining).await?;
        self.record_members(&group, None, Some(id), format!("MDM {id} was removed")).await?;
        Ok(done_reply(&self.group().status(), format!("MDM {id} was removed")))
    }

    /// Replaces an MDM with a new one in a single joint-consensus change, so that the number of voters stays the same.
    pub(in crate::api) async fn replace_member(
        &self,
        request: pb::ReplaceNodeRequest,
    ) -> Result<ChangeMembersReply, Status> {
        let _guard = self.begin_change().await?;
        let old = MdmId(request.old);
        let new = request.new.ok_or_else(|| {
            grpc_error_status::status(Reason::Invalid, "the request does not specify the new MDM to add to the cluster")
        })?;
        let id = new_id(new.id)?;
        if id == old {
            let what = format!("MDM {id} must be replaced under a new id; run `pflex cluster replace-node {old} NEW`");
            return Err(grpc_error_status::status(Reason::Invalid, what));
        }
        let group = self.group().status();
        if !is_voter(&group, old) && !is_voter(&group, id) {
            let what = format!("MDM {old} is not a voting member; `pflex cluster status` lists the members");
            return Err(grpc_error_status::status(Reason::NotFound, what));
        }
        if is_voter(&group, id) {
            self.check_same_node(&group, &new).await?;
        } else if let Some(waiting) = self.catch_up_learner(&group, &new).await? {
            return Ok(waiting);
        }
        let mut target = voters(&group);
        target.insert(id);
        target.remove(&old);
        if old == group.id {
            // The leader is being replaced and must hand over first. If it is the only voter, the new node must become
            // a voter before that.
            let mut remaining = voters(&group);
            remaining.remove(&old);
            if remaining.is_empty() {
                let both = [old, id].into();
                self.change_voters(both).await?;
                return Ok(progress_reply(&group, format!("MDM {id} is a voting member alongside MDM {old}"), 0));
            }
            return Err(self.step_down(&group, &remaining).await);
        }
        if target != voters(&group) {
            // Read the Raft status again: `group` may be from before the new MDM was added.
            check_majority_reachable(&self.group().status(), &target).await?;
            self.change_voters(target).await?;
            self.record_members(&group, None, Some(old), format!("MDM {id} replaced MDM {old}")).await?;
        } else {
            self.record_missed_removal(&group, old).await?;
        }
        Ok(done_reply(&self.group().status(), format!("MDM {id} replaced MDM {old}")))
    }

    /// Locks out other membership changes, and first completes any that an earlier leader left unfinished. Leader only.
    async fn begin_change(&self) -> Result<MutexGuard<'_, ()>, Status> {
        self.require_leader()?;
        let busy = || {
            grpc_error_status::overloaded(
                "another membership change is in progress; add or remove MDMs after it has finished",
                cluster::status_and_admin_service::BUSY_RETRY_MS,
            )
        };
        let guard = self.membership_lock().try_lock().map_err(|_| busy())?;
        if !dry_run::is_active() {
            self.group().finish_joint_consensus().await.map_err(cluster::status_and_admin_service::membership_error)?;
        }
        Ok(guard)
    }

    async fn change_voters(&self, voters: BTreeSet<MdmId>) -> Result<(), Status> {
        dry_run::stop_if_dry_run()?;
        self.group().change_voters(voters).await.map_err(cluster::status_and_admin_service::membership_error)
    }

    /// Adds the new MDM as a Raft learner and waits briefly for it to catch up. Returns the progress, or `None` once it
    /// has caught up.
    async fn catch_up_learner(
        &self,
        group: &GroupStatus,
        request: &AddNodeRequest,
    ) -> Result<Option<ChangeMembersReply>, Status> {
        let id = MdmId(request.id);
        if group.members.contains_key(&id) {
            self.check_same_node(group, request).await?;
        } else {
            if let Some((other, _)) = group.members.iter().find(|(other, _)| !is_voter(group, **other)) {
                let what = format!(
                    "MDM {other} is still being added; repeat its `pflex cluster add-node` to finish, or remove it \
                     first"
                );
                return Err(precondition_error(what));
            }
            let node = self.identify_node(request).await?;
            if let Some((other, _)) = group.members.iter().find(|(_, member)| shares_address_or_store(member, &node)) {
                return Err(precondition_error(format!(
                    "MDM {other} has the same address or store as MDM {id}; give another address, or first run \
                     `pflex cluster remove-node {other}` and then `pflex cluster add-node`"
                )));
            }
            let what = format!("MDM {id} is being added at {}", node.api_address);
            self.record_members(group, Some((id, node.store)), None, what).await?;
            self.group()
                .add_learner(id, node, None)
                .await
                .map_err(cluster::status_and_admin_service::membership_error)?;
        }
        let lag = self.group().wait_for_log(id, CAUGHT_UP_LAG, STEP_TIMEOUT).await;
        let what = format!("MDM {id} is catching up, {lag} log entries behind");
        Ok((lag > CAUGHT_UP_LAG).then(|| progress_reply(&self.group().status(), what, lag)))
    }

    /// Queries the new MDM's identity, and refuses a wrong cluster, a wrong id or an unreachable address.
    async fn identify_node(&self, request: &AddNodeRequest) -> Result<MdmNode, Status> {
        let id = MdmId(request.id);
        let endpoint: Endpoint = request
            .api_address
            .parse()
            .map_err(|error| grpc_error_status::status(Reason::Invalid, format!("MDM {id}: {error}")))?;
        let mut client = ClusterClient::new(
            endpoint.channel_to(ExpectedPeer::exactly(ProcessRole::Mdm, id.get()), self.group().tls()),
        );
        let query = client.identify(Request::new(pb::IdentifyRequest {}));
        let identity =
            match tokio::time::timeout(IDENTIFY_TIMEOUT, query).await.unwrap_or_else(|_| Err(identify_timed_out())) {
                Ok(identity) => identity.into_inner(),
                Err(error) => {
                    let what = format!("no MDM responds at {endpoint} ({})", error.message());
                    let what = format!("{what}; start it with `pflex mdm --config FILE` and a `join` section");
                    return Err(precondition_error(what));
                }
            };
        if identity.cluster_id != self.cluster().as_bytes() {
            let what = format!("the MDM at {endpoint} belongs to another cluster");
            return Err(grpc_error_status::status(Reason::WrongCluster, what));
        }
        if identity.id != id.get() {
            return Err(precondition_error(format!("the MDM at {endpoint} is MDM {}, not MDM {id}", identity.id)));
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
        if !accepts_connection(&raft_address).await {
            let what = format!("the leader cannot reach MDM {id} on its Raft port at {raft_address}");
            return Err(precondition_error(format!("{what}; check the address and the firewall")));
        }
        Ok(MdmNode { raft_address, api_address: endpoint.to_string(), store })
    }

    /// Fails if an MDM runs an older build that would halt on a command of `version`. An unreachable MDM is assessed by
    /// the release that it last registered with.
    pub(in crate::api) async fn require_command_version(&self, version: u32) -> Result<(), Status> {
        // The Raft log already has a command of this version, so all MDMs support it. Checking again would cost each
        // change a connection to every MDM, and a timeout for any that hangs.
        if version <= self.read_local(|state| state.position().command_version_used) {
            return Ok(());
        }
        let registered = |id: MdmId| {
            let name = format!("mdm{id}");
            self.read_local(|state| {
                command_version_of(&state.all_nodes().find(|node| node.name == name)?.registration.version)
            })
        };
        let mut versions = self.member_versions().await.into_iter();
        match versions.find(|(id, found)| found.or_else(|| registered(*id)).is_some_and(|found| found < version)) {
            None => Ok(()),
            Some((old, _)) => Err(precondition_error(format!(
                "MDM {old} runs an older build that does not support this command; upgrade it first"
            ))),
        }
    }

    /// Returns whether all MDMs are new enough to record that a server supports snapshot layers. An unreachable MDM
    /// counts as too old, because an old one would halt on that Raft command. The support is then recorded later, when
    /// a snapshot needs it.
    pub(in crate::api) async fn all_members_support_layers(&self) -> bool {
        let supports_layers =
            |(_, version): (MdmId, Option<u32>)| version.is_some_and(|version| version >= LAYERS_VERSION);
        // A follower skips the check that all MDMs support snapshot layers, because its proposal fails anyway.
        self.require_leader().is_err()
            || self.read_local(State::has_layers)
            || self.member_versions().await.into_iter().all(supports_layers)
    }

    /// Returns the highest command version that each other MDM supports, or `None` for one that does not answer.
    async fn member_versions(&self) -> Vec<(MdmId, Option<u32>)> {
        let group = self.group().status();
        let queries = group.members.iter().filter(|(id, _)| **id != group.id).map(|(id, node)| async {
            let identify = async {
                let endpoint: Endpoint = node.api_address.parse().ok()?;
                let mut client = ClusterClient::new(
                    endpoint.channel_to(ExpectedPeer::exactly(ProcessRole::Mdm, id.get()), self.group().tls()),
                );
                let query = client.identify(Request::new(pb::IdentifyRequest {}));
                let identity = tokio::time::timeout(IDENTIFY_TIMEOUT, query).await.ok()?.ok()?.into_inner();
                Some(identity.command_version.max(FIRST_VERSION))
            };
            (*id, identify.await)
        });
        futures::future::join_all(queries).await
    }

    /// Checks that the MDM at the requested address is the existing member with that id (safety rule S18). A member
    /// that is unreachable at its own address passes: its store uuid was verified when it was added, and its peers keep
    /// verifying it.
    async fn check_same_node(&self, group: &GroupStatus, request: &AddNodeRequest) -> Result<(), Status> {
        let Some(member) = group.members.get(&MdmId(request.id)) else { return Ok(()) };
        let found = match self.identify_node(request).await {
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

    /// Transfers leadership to an MDM in `remaining`, and returns the error that redirects the caller.
    async fn step_down(&self, group: &GroupStatus, remaining: &BTreeSet<MdmId>) -> Status {
        let mut best: Vec<_> = remaining.iter().map(|id| (group.matched.get(id).copied().flatten(), *id)).collect();
        best.sort_unstable();
        for (_, id) in best.into_iter().rev() {
            let Some(node) = group.members.get(&id) else { continue };
            if !accepts_connection(&node.raft_address).await {
                continue;
            }
            if let Err(passed) = dry_run::stop_if_dry_run() {
                return passed;
            }
            let mut leader = self.group().leader();
            if let Err(error) = self.group().transfer_leader(id).await {
                return cluster::status_and_admin_service::membership_error(error);
            }
            let transferred = leader.wait_for(|view| !view.is_leader && view.leader.is_some());
            drop(tokio::time::timeout(TRANSFER_TIMEOUT, transferred).await);
            return self.not_leader();
        }
        precondition_error(format!("MDM {} is the leader, and no other MDM is reachable to take over", group.id))
    }

    /// Records in the replicated state that an MDM was removed, if an earlier leader changed only the Raft membership.
    /// Until then the removed MDM's certificate stays valid.
    async fn record_missed_removal(&self, group: &GroupStatus, id: MdmId) -> Result<(), Status> {
        if self.read_local(|state| state.may_rejoin(id)) {
            self.record_members(group, None, Some(id), format!("MDM {id} was removed")).await?;
        }
        Ok(())
    }

    /// Records which store (data directory uuid) each MDM id belongs to, including `new`, and marks `removed` as
    /// removed. Fails if the new id ever belonged to another store.
    async fn record_members(
        &self,
        group: &GroupStatus,
        new: Option<(MdmId, StoreUuid)>,
        removed: Option<MdmId>,
        what: String,
    ) -> Result<(), Status> {
        let stores = group.members.iter().map(|(id, node)| (*id, node.store)).chain(new);
        let stores = stores.map(|(id, store)| proto::MdmStore { id: id.get(), store: store.as_bytes().to_vec() });
        let removed = removed.into_iter().map(MdmId::get).collect();
        let record = proto::RecordMdms { stores: stores.collect(), removed, what };
        self.propose(None, Body::RecordMdms(record)).await.map(drop)
    }
}

fn voters(group: &GroupStatus) -> BTreeSet<MdmId> {
    group.voters.last().cloned().unwrap_or_default()
}

fn is_voter(group: &GroupStatus, id: MdmId) -> bool {
    group.voters.iter().any(|voters| voters.contains(&id))
}

fn shares_address_or_store(member: &MdmNode, node: &MdmNode) -> bool {
    member.raft_address == node.raft_address || member.api_address == node.api_address || member.store == node.store
}

fn new_id(id: u64) -> Result<MdmId, Status> {
    match id {
        0 => Err(grpc_error_status::status(Reason::Invalid, "MDM ids begin at 1, got 0")),
        id => Ok(MdmId(id)),
    }
}

/// Refuses a Raft membership change after which no majority of the voters would be reachable.
async fn check_majority_reachable(group: &GroupStatus, voters: &BTreeSet<MdmId>) -> Result<(), Status> {
    let listening = probe_members(group.members.iter().filter(|(id, _)| voters.contains(id)), group.id).await;
    let up = listening.values().filter(|up| **up).count();
    if up > voters.len() / 2 {
        return Ok(());
    }
    let down: Vec<String> = listening.iter().filter(|(_, up)| !**up).map(|(id, _)| format!("MDM {id}")).collect();
    let why = format!("only {up} of the {} remaining MDMs are reachable, which is not a quorum", voters.len());
    Err(precondition_error(format!("{why}; restart or replace {} first", down.join(", "))))
}

/// Probes whether each MDM's Raft port accepts a connection. `own` counts as reachable.
pub(crate) async fn probe_members<'a>(
    members: impl Iterator<Item = (&'a MdmId, &'a MdmNode)>,
    own: MdmId,
) -> BTreeMap<MdmId, bool> {
    let probes = members.map(|(id, node)| async { (*id, *id == own || accepts_connection(&node.raft_address).await) });
    futures::future::join_all(probes).await.into_iter().collect()
}

async fn accepts_connection(address: &str) -> bool {
    let Ok(endpoint) = address.parse::<Endpoint>() else { return false };
    matches!(tokio::time::timeout(PROBE_TIMEOUT, endpoint.connect()).await, Ok(Ok(_)))
}

fn identify_timed_out() -> Status {
    Status::deadline_exceeded(format!("no response within {} s", IDENTIFY_TIMEOUT.as_secs()))
}

fn precondition_error(what: String) -> Status {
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
