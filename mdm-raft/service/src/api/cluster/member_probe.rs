//! Questions to the other MDMs, for the status and for the guards of changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    time::Duration,
};

use futures::future::join_all;
use pflex_common::{
    certificate::ProcessRole,
    display::format_duration,
    net::{Dial as _, Endpoint, ExpectedPeer},
    networks::Networks,
};
use pflex_mdm_core::{
    command::{FIRST_VERSION, LAYERS_VERSION, releases::command_version_of},
    planner::voters::weakens,
    quorum::{
        LogPosition, Member, MemberState, Quorum,
        survey::{Answer, PeerView},
    },
    state::model::{self, Kind, Setting},
};
use pflex_mdm_raft::{MemberRecord, group::Role};
use pflex_proto::{
    grpc_error_status,
    ids::MdmId,
    pb::{IdentifyRequest, Identity, cluster_client::ClusterClient},
};
use ref_cast::RefCast;
use tonic::Status;

use super::{membership::precondition_error, service::BUSY_RETRY_MS};
use crate::api::Mdm;

pub(super) const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout of `Identify` within a status call, whose own caller may wait for only a second.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);

/// Asks the Raft group's members how they are, and which release they run.
#[derive(RefCast)]
#[repr(transparent)]
pub(in crate::api) struct MemberProbe {
    pub(super) mdm: Mdm,
}

impl Mdm {
    pub(in crate::api) fn members(&self) -> &MemberProbe {
        MemberProbe::ref_cast(self)
    }
}

impl MemberProbe {
    /// Returns the Raft group's state, with what this MDM can find out at once by asking.
    pub(in crate::api) async fn probed_quorum(&self) -> Quorum {
        let quorum = self.mdm.group().quorum();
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
        let probes = others().map(|member| async {
            refuses_connections(&member.node, self.mdm.group().tls().networks()).await.then_some(member.id)
        });
        let dead: BTreeSet<_> = join_all(probes).await.into_iter().flatten().collect();
        let unknown: BTreeSet<_> =
            others().filter(|it| !it.is_up() && !dead.contains(&it.id)).map(|it| it.id).collect();
        if !unknown.is_empty() {
            self.mdm.group().confirm_members(&unknown, unknown.len()).await;
        }
        let mut quorum = self.mdm.group().quorum();
        for member in &mut quorum.members {
            if dead.contains(&member.id) {
                member.state = MemberState::Unreachable;
            }
        }
        quorum
    }

    async fn probe_as_follower(&self, mut quorum: Quorum) -> Quorum {
        let others = quorum.members.iter().filter(|member| member.id != quorum.viewer);
        let asked = join_all(others.map(|member| async { (member.id, self.ask(member).await) }));
        let (answers, last_log) = tokio::join!(asked, self.mdm.group().last_log_position());
        let answers = BTreeMap::from_iter(answers);
        // The leader's own answer is fresher than what this MDM last heard of its silence.
        if quorum.leader.is_none_or(|leader| answers.get(&leader).and_then(|answer| answer.view()).is_none()) {
            quorum.silence = quorum.silence.max(self.mdm.group().outage());
        }
        if let Some(me) = quorum.members.iter_mut().find(|member| member.id == quorum.viewer) {
            me.last_log = last_log;
        }
        // A leader stops serving a second after its last acknowledgement, which one slow follower can cause. Like any
        // other member, it reports a lost quorum only after `MAX_SILENCE`.
        let is_late_leader = self.mdm.group().status().role == Role::Leader && quorum.has_had_quorum;
        quorum.leader = quorum.leader.or(is_late_leader.then_some(quorum.viewer));
        let probed_cuts = quorum.cut_links.clone();
        let mut quorum = quorum.with_answers(&answers, |member| {
            let logged = self
                .mdm
                .read_local(|state| Some(state.health_of(state.component_named(Kind::Mdm, &member.name())?)?.status));
            logged.map(|status| status == model::Status::Down)
        });
        if quorum.is_leaders_view() {
            // A follower that is slow to answer is no cut link.
            quorum.cut_links = probed_cuts;
            quorum.leader = quorum.failures_survived().and(quorum.leader);
        }
        quorum
    }

    async fn ask(&self, member: &Member) -> Answer {
        let (identity, is_refusing) = tokio::join!(
            self.identity_of(member.id, &member.node, STATUS_TIMEOUT),
            refuses_connections(&member.node, self.mdm.group().tls().networks())
        );
        let Some(identity) = identity else {
            let is_proof = is_refusing && self.mdm.read_local(|state| state.settings().get(Setting::ProofOfDeath)) != 0;
            return if is_proof { Answer::Refused } else { Answer::Silent };
        };
        let silence = Duration::from_millis(identity.quorum_silence_ms.unwrap_or(0));
        let leader = identity.leader.filter(|leader| *leader != 0).map(MdmId);
        let last_log =
            identity.leader.map(|_| LogPosition { term: identity.last_log_term, index: identity.last_log_index });
        Answer::Given(PeerView { leader, silence, has_had_quorum: identity.has_had_quorum, last_log })
    }

    /// Refuses to make `voters`, with the newcomer `id`, the voters if they would survive fewer failures.
    pub(super) async fn require_strength(&self, id: MdmId, voters: &BTreeSet<MdmId>) -> Result<(), Status> {
        let quorum = self.probed_quorum().await;
        if quorum.survives_loss_of(|member| member.is_in_maintenance || member.is_down()) {
            self.require_majority_outside_maintenance(voters)?;
        }
        let Some(before) = quorum.failures_survived().filter(|failures| *failures > 0) else { return Ok(()) };
        let up = voters.iter().copied().filter(|voter| quorum.member(*voter).is_some_and(Member::is_up));
        // The links are read again below, so that the verdict cannot predate this answer.
        if !self.mdm.group().knows_links(id, up) {
            let what = format!("it is not known yet whether MDM {id} and the voters reach each other");
            return Err(grpc_error_status::overloaded(what, BUSY_RETRY_MS));
        }
        let quorum = Quorum { cut_links: self.mdm.group().quorum().cut_links, ..quorum };
        if !weakens(&quorum, voters) {
            return Ok(());
        }
        let remedy = match quorum.cut_links.iter().find(|(a, b)| voters.contains(a) && voters.contains(b)) {
            Some((a, b)) => format!("repair the link between MDM {a} and MDM {b} first"),
            None if voters.len() < quorum.voters().count() => {
                format!("MDM {id} has a vote already; name a spare or a new MDM, or use `pflex mdm remove`")
            }
            None => format!("wait until MDM {id} is up"),
        };
        let after = quorum.failures_survived_by(voters).unwrap_or(0);
        Err(precondition_error(format!(
            "the change would lower the MDM failures that the quorum survives from {before} to {after}; {remedy}"
        )))
    }

    /// Refuses a change after which no majority of `voters` would be up and connected.
    pub(super) async fn require_live_majority(&self, voters: &BTreeSet<MdmId>) -> Result<(), Status> {
        if let Some((a, b)) = self.mdm.group().quorum().link_that_splits(voters) {
            return Err(precondition_error(format!(
                "the remaining MDMs could not elect a leader; repair the link between MDM {a} and MDM {b} first"
            )));
        }
        let refusal = format!("the reachable part of the {} remaining MDMs is not a quorum", voters.len());
        self.require_live(voters, voters.len() / 2 + 1, &refusal).await.map(drop)
    }

    /// Refuses a change after which the quorum would need a host that has been given its turn to stop.
    pub(super) fn require_majority_outside_maintenance(&self, voters: &BTreeSet<MdmId>) -> Result<(), Status> {
        let quorum = Quorum { voter_sets: vec![voters.clone()], ..self.mdm.group().quorum() };
        match quorum.members.iter().find(|member| member.is_in_maintenance && voters.contains(&member.id)) {
            Some(away) if !quorum.survives_loss_of(|member| member.is_in_maintenance || member.is_down()) => {
                let what = format!("the remaining MDMs would need MDM {}, whose host is in maintenance", away.id);
                Err(precondition_error(format!("{what}; run `pflex node maintenance exit mdm{}` first", away.id)))
            }
            Some(_) | None => Ok(()),
        }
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
    pub(super) async fn require_live(
        &self,
        ids: &BTreeSet<MdmId>,
        needed: usize,
        refusal: &str,
    ) -> Result<BTreeSet<MdmId>, Status> {
        #[cfg(feature = "planted-bugs")]
        if pflex_mdm_core::planted_bugs::trusts_open_ports() {
            let quorum = trust_open_ports(self.mdm.group().quorum()).await;
            if ids.iter().all(|id| quorum.member(*id).is_some_and(|member| member.is_up())) {
                return Ok(ids.clone());
            }
        }
        let live = self.mdm.group().confirm_members(ids, needed).await;
        if live.len() >= needed {
            return Ok(live);
        }
        self.mdm.require_leader()?;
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
        if version <= self.mdm.read_local(|state| state.position().command_version_used) {
            return Ok(());
        }
        let registered = |id: MdmId| {
            let name = format!("mdm{id}");
            self.mdm.read_local(|state| {
                command_version_of(&state.control_daemons().find(|daemon| daemon.name == name)?.registration.version)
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
        self.mdm.require_leader().is_err()
            || self.mdm.read_local(|state| state.snapshots().has_layers())
            || self.member_versions().await.into_iter().all(supports_layers)
    }

    /// Returns the highest command version that each other MDM supports, or `None` for one that does not answer.
    async fn member_versions(&self) -> Vec<(MdmId, Option<u32>)> {
        let answers = self.identities(IDENTIFY_TIMEOUT).await.into_iter();
        answers.map(|(id, identity)| (id, identity.map(|it| it.command_version.max(FIRST_VERSION)))).collect()
    }

    /// Asks each other member who it is. An answer by another process at its address counts as none.
    pub(super) async fn identities(&self, timeout: Duration) -> Vec<(MdmId, Option<Identity>)> {
        let group = self.mdm.group().status();
        let others = group.members.iter().filter(|(id, _)| **id != group.id);
        join_all(others.map(|(id, node)| async move { (*id, self.identity_of(*id, node, timeout).await) })).await
    }

    pub(super) async fn identity_of(&self, id: MdmId, node: &MemberRecord, timeout: Duration) -> Option<Identity> {
        let identity = self.identity_at(&node.api_address.parse().ok()?, id, timeout).await.ok()?;
        (identity.store == node.store.as_bytes()).then_some(identity)
    }

    pub(super) async fn identity_at(&self, api: &Endpoint, id: MdmId, timeout: Duration) -> Result<Identity, Status> {
        let mut client = ClusterClient::new(
            api.channel_to(ExpectedPeer::exactly(ProcessRole::Mdm, id.get()), self.mdm.group().tls()),
        );
        let timed_out = |_| Status::deadline_exceeded(format!("no response within {}", format_duration(timeout)));
        Ok(tokio::time::timeout(timeout, client.identify(IdentifyRequest {})).await.map_err(timed_out)??.into_inner())
    }
}

pub(super) async fn connect(address: &str, networks: &Networks) -> io::Result<()> {
    let endpoint: Endpoint = address.parse().map_err(io::Error::other)?;
    tokio::time::timeout(CONNECT_TIMEOUT, networks.connect(&endpoint, None)).await?.map(drop)
}

async fn refuses_connections(node: &MemberRecord, networks: &Networks) -> bool {
    connect(&node.raft_address, networks).await.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// The planted bug `tcp-probe`. A timeout counts as an open port too: a frozen process accepts nothing, so the probes
/// themselves fill its listen backlog, which would end the bug after 128 of them.
#[cfg(feature = "planted-bugs")]
async fn trust_open_ports(mut quorum: Quorum) -> Quorum {
    for member in &mut quorum.members {
        if pflex_mdm_core::planted_bugs::trusts_open_ports()
            && !refuses_connections(&member.node, &Networks::default()).await
        {
            member.state = MemberState::Up;
        }
    }
    quorum
}
