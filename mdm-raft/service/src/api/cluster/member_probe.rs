//! Questions to the other MDMs, for the status and for the guards of changes.

use std::{collections::BTreeSet, io, time::Duration};

use futures::future::join_all;
use pflex_common::{
    certificate::ProcessRole,
    display::format_duration,
    net::{Endpoint, ExpectedPeer},
};
use pflex_mdm_core::{
    command::{FIRST_VERSION, LAYERS_VERSION, releases::command_version_of},
    quorum::{MAX_SILENCE, MemberState, Quorum},
    state::{
        State,
        model::{self, Kind},
    },
};
use pflex_mdm_raft::MdmNode;
use pflex_proto::{
    grpc_error_status,
    ids::MdmId,
    pb::{IdentifyRequest, Identity, cluster_client::ClusterClient},
};
use tonic::Status;

use super::{membership::precondition_error, service::BUSY_RETRY_MS};
use crate::api::Api;

pub(super) const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout of `Identify` within a status call, whose own caller may wait for only a second.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);

impl Api {
    /// Returns the Raft group's state, with what this MDM can find out at once by asking.
    pub(in crate::api) async fn probed_quorum(&self) -> Quorum {
        let quorum = self.group().quorum();
        let quorum = match quorum.is_leaders_view() {
            true => self.probe_as_leader(quorum).await,
            false => self.probe_as_follower(quorum).await,
        };
        #[cfg(feature = "planted-bugs")]
        let quorum = trust_open_ports(quorum).await;
        quorum
    }

    /// A refused connection reveals a dead member seconds before its silence does. An accepted one proves nothing.
    async fn probe_as_leader(&self, before: Quorum) -> Quorum {
        let others = || before.members.iter().filter(|member| member.id != before.viewer && !member.is_down());
        let probes = others().map(|member| async { refuses_connections(&member.node).await.then_some(member.id) });
        let dead: BTreeSet<_> = join_all(probes).await.into_iter().flatten().collect();
        let unknown: BTreeSet<_> =
            others().filter(|it| !it.is_up() && !dead.contains(&it.id)).map(|it| it.id).collect();
        if !unknown.is_empty() {
            self.group().confirm_members(&unknown, unknown.len()).await;
        }
        let mut quorum = self.group().quorum();
        for member in &mut quorum.members {
            if dead.contains(&member.id) {
                member.state = MemberState::Unreachable;
            }
        }
        quorum
    }

    async fn probe_as_follower(&self, mut quorum: Quorum) -> Quorum {
        let answers = self.identities(STATUS_TIMEOUT).await;
        let answer = |id: MdmId| answers.iter().find(|(other, _)| *other == id)?.1.as_ref();
        // A leader that has lost its quorum still sends heartbeats to the followers that it has left.
        let leaders_silence = quorum.leader.and_then(|leader| answer(leader)?.quorum_silence_ms).unwrap_or(0);
        quorum.silence = quorum.silence.max(Duration::from_millis(leaders_silence));
        quorum.leader = quorum.leader.filter(|_| quorum.silence < MAX_SILENCE);
        let silences = quorum.voters().filter_map(|member| answer(member.id)?.quorum_silence_ms);
        let in_contact = silences.filter(|ms| Duration::from_millis(*ms) < MAX_SILENCE).count();
        quorum.is_cut_off = quorum.silence >= MAX_SILENCE && in_contact > quorum.voters().count() / 2;
        for member in quorum.members.iter_mut().filter(|member| member.id != quorum.viewer) {
            let logged = self
                .read_local(|state| Some(state.health_of(state.component_named(Kind::Mdm, &member.name())?)?.status));
            let is_down =
                answer(member.id).is_none() || (quorum.leader.is_some() && logged == Some(model::Status::Down));
            member.state = if is_down { MemberState::Unreachable } else { MemberState::Up };
        }
        quorum
    }

    /// Refuses a change after which no majority of `voters` would be up.
    pub(super) async fn require_live_majority(&self, voters: &BTreeSet<MdmId>) -> Result<(), Status> {
        let refusal = format!("the reachable part of the {} remaining MDMs is not a quorum", voters.len());
        self.require_live(voters, voters.len() / 2 + 1, &refusal).await.map(drop)
    }

    /// Like [`require_live_majority`](Self::require_live_majority), and `id` itself must be up.
    pub(super) async fn require_new_voter(&self, id: MdmId, voters: &BTreeSet<MdmId>) -> Result<(), Status> {
        self.require_live(&[id].into(), 1, "an MDM that is down cannot become a voter").await?;
        self.require_live_majority(voters).await
    }

    /// Returns one of `candidates` that can take over at once. A leader accepts no changes while it hands over.
    pub(super) async fn live_successor(&self, candidates: &BTreeSet<MdmId>) -> Result<MdmId, Status> {
        let live = self.require_live(candidates, candidates.len().min(1), "cannot transfer leadership").await?;
        live.first()
            .copied()
            .ok_or_else(|| precondition_error("cannot transfer leadership: there is no other voting MDM".to_owned()))
    }

    /// Returns at least `needed` of `ids` that are up right now. While that is unknown, the caller is told to retry.
    async fn require_live(
        &self,
        ids: &BTreeSet<MdmId>,
        needed: usize,
        refusal: &str,
    ) -> Result<BTreeSet<MdmId>, Status> {
        #[cfg(feature = "planted-bugs")]
        if pflex_mdm_core::planted_bugs::trusts_open_ports() {
            let quorum = trust_open_ports(self.group().quorum()).await;
            if ids.iter().all(|id| quorum.member(*id).is_some_and(|member| member.is_up())) {
                return Ok(ids.clone());
            }
        }
        let live = self.group().confirm_members(ids, needed).await;
        if live.len() >= needed {
            return Ok(live);
        }
        self.require_leader()?;
        let quorum = self.probed_quorum().await;
        let down = quorum.members.iter().filter(|member| ids.contains(&member.id) && member.is_down());
        let down: Vec<_> = down.map(|member| format!("MDM {} ({})", member.id, member.state.as_str())).collect();
        if ids.len() - down.len() >= needed {
            return Err(grpc_error_status::overloaded("it is not known yet whether enough MDMs are up", BUSY_RETRY_MS));
        }
        Err(precondition_error(format!("{refusal}; restart or replace {} first", down.join(", "))))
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
        let answers = self.identities(IDENTIFY_TIMEOUT).await.into_iter();
        answers.map(|(id, identity)| (id, identity.map(|it| it.command_version.max(FIRST_VERSION)))).collect()
    }

    /// Asks each other member who it is. An answer by another process at its address counts as none.
    pub(super) async fn identities(&self, timeout: Duration) -> Vec<(MdmId, Option<Identity>)> {
        let group = self.group().status();
        let others = group.members.iter().filter(|(id, _)| **id != group.id);
        join_all(others.map(|(id, node)| async move { (*id, self.identity_of(*id, node, timeout).await) })).await
    }

    async fn identity_of(&self, id: MdmId, node: &MdmNode, timeout: Duration) -> Option<Identity> {
        let identity = self.identity_at(&node.api_address.parse().ok()?, id, timeout).await.ok()?;
        (identity.store == node.store.as_bytes()).then_some(identity)
    }

    pub(super) async fn identity_at(&self, api: &Endpoint, id: MdmId, timeout: Duration) -> Result<Identity, Status> {
        let mut client =
            ClusterClient::new(api.channel_to(ExpectedPeer::exactly(ProcessRole::Mdm, id.get()), self.group().tls()));
        let timed_out = |_| Status::deadline_exceeded(format!("no response within {}", format_duration(timeout)));
        Ok(tokio::time::timeout(timeout, client.identify(IdentifyRequest {})).await.map_err(timed_out)??.into_inner())
    }
}

pub(super) async fn connect(address: &str) -> io::Result<()> {
    let endpoint: Endpoint = address.parse().map_err(io::Error::other)?;
    tokio::time::timeout(CONNECT_TIMEOUT, endpoint.connect()).await?.map(drop)
}

async fn refuses_connections(node: &MdmNode) -> bool {
    connect(&node.raft_address).await.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// The planted bug `tcp-probe`. A timeout counts as an open port too: a frozen process accepts nothing, so the probes
/// themselves fill its listen backlog, which would end the bug after 128 of them.
#[cfg(feature = "planted-bugs")]
async fn trust_open_ports(mut quorum: Quorum) -> Quorum {
    for member in &mut quorum.members {
        if pflex_mdm_core::planted_bugs::trusts_open_ports() && !refuses_connections(&member.node).await {
            member.state = MemberState::Up;
        }
    }
    quorum
}
