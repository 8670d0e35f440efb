//! Traces findings back to the daemons whose absence explains them, so that a planned stop raises no alert and a dead
//! node raises one.
//!
//! No finding is dropped or made less severe. A critical one is never planned, and never part of another.

use std::collections::{BTreeMap, BTreeSet};

use pflex_base::display::names::format_names;
use pflex_proto::ids::{DeviceId, MdmId, SdsId};

use super::{Code, Finding, Noun, Object, Severity};
use crate::{
    quorum::Quorum,
    state::{
        Daemon, Node, PgState, State,
        model::{Chore, ChoreKind, Kind, Pool},
    },
};

/// Sets `is_planned` or `part_of` of each finding that follows from daemons that are away.
pub(super) fn attribute(findings: &mut [Finding], state: &State, quorum: &Quorum) {
    let is_traced = |finding: &Finding| finding.severity < Severity::Critical && trace(finding.code).is_some();
    if !findings.iter().any(is_traced) {
        return;
    }
    let daemons = Daemons::new(state, quorum);
    for finding in findings.iter_mut().filter(|finding| is_traced(finding)) {
        let Some((source, is_part)) = trace(finding.code) else { continue };
        let causes = daemons.causes(finding, source).unwrap_or_default();
        let turns: Option<BTreeSet<_>> = causes.iter().map(|cause| cause.turn.clone()).collect();
        if let Some(turns) = turns.filter(|turns| !turns.is_empty()) {
            finding.is_planned = true;
            // That notice says so itself.
            if finding.code != Code::ServerMaintenance {
                finding.cause += &format!(", during the maintenance of {}", format_names(&Vec::from_iter(turns)));
                finding.remedy = Some("finish the maintenance".to_owned());
            }
        } else if is_part && let Some(first) = causes.first() {
            let is_shared = causes.iter().all(|cause| cause.stands_for_node == first.stands_for_node);
            finding.part_of = first.stands_for_node.clone().filter(|_| is_shared);
        }
    }
}

/// Where to look for the daemons that explain a finding.
#[derive(Clone, Copy)]
enum Source {
    Object,
    Link,
    Voters,
    Replicas,
}

/// Returns the source of a code's causes, and whether it belongs to the failure of a node.
const fn trace(code: Code) -> Option<(Source, bool)> {
    Some(match code {
        Code::ServerDown | Code::ClientDown | Code::ConsoleDown | Code::GatewayDown => (Source::Object, true),
        Code::MdmDown | Code::MdmUnstable => (Source::Object, true),
        Code::ServerMaintenance | Code::MapLagging => (Source::Object, false),
        Code::MdmUnknown | Code::MdmStalled | Code::MdmLagging => (Source::Object, false),
        Code::MdmLinkDown | Code::LinkDown | Code::LinkLossy | Code::PathAvoided => (Source::Link, false),
        Code::QuorumAtRisk | Code::FaultSetNeeded => (Source::Voters, true),
        Code::PgsDegraded | Code::PgsLastReplica | Code::CannotHeal => (Source::Replicas, true),
        // After a failure, it is news that the cluster does not heal.
        Code::RebuildStuck => (Source::Replicas, false),
        _ => return None,
    })
}

/// What a daemon's absence means.
#[derive(Clone)]
struct Absence {
    /// The node or server whose maintenance allows it.
    turn: Option<String>,
    /// The daemon under whose name the failure of its node is reported.
    stands_for_node: Option<Object>,
}

struct Daemons<'a> {
    state: &'a State,
    quorum: &'a Quorum,
    by_object: BTreeMap<Object, Absence>,
}

impl<'a> Daemons<'a> {
    fn new(state: &'a State, quorum: &'a Quorum) -> Self {
        let mut by_object = BTreeMap::new();
        for node in state.nodes().all(quorum) {
            for daemon in &node.daemons {
                let absence = absence(state, quorum, &node, daemon);
                if daemon.kind == Kind::Sdc {
                    by_object.insert(Noun::Gateway.named(&daemon.name), absence.clone());
                }
                by_object.insert(Noun::from(daemon.kind).named(&daemon.name), absence.clone());
                by_object.insert(object_of(daemon), absence);
            }
        }
        Self { state, quorum, by_object }
    }

    /// Returns `None` if something other than an absent daemon contributes.
    fn causes(&self, finding: &Finding, source: Source) -> Option<Vec<&Absence>> {
        let objects = match source {
            Source::Object => vec![finding.object.clone()],
            Source::Link => self.link_ends(finding)?,
            Source::Voters => self.absent_voters(finding)?,
            // As a notice, it is about the size of the pool.
            Source::Replicas if finding.severity == Severity::Info => return None,
            Source::Replicas => self.absent_servers(self.state.pool_by_name(&finding.object.name)?)?,
        };
        objects.iter().map(|object| self.by_object.get(object)).collect()
    }

    /// Returns the end that is in maintenance, or else the other ends. IO that waits is never planned.
    fn link_ends(&self, finding: &Finding) -> Option<Vec<Object>> {
        if finding.related.iter().any(|object| object.noun == Noun::Volume) {
            return None;
        }
        if self.by_object.get(&finding.object)?.turn.is_some() {
            return Some(vec![finding.object.clone()]);
        }
        // An MDM is related to itself under its name.
        let own_name = Noun::Mdm.named(format!("mdm{}", finding.object.name));
        Some(finding.related.iter().filter(|object| **object != own_name).cloned().collect())
    }

    fn absent_voters(&self, finding: &Finding) -> Option<Vec<Object>> {
        let quorum = self.quorum;
        if finding.code == Code::FaultSetNeeded {
            let set = self.state.fault_set_by_name(&finding.object.name)?.id;
            if finding.severity == Severity::Info || !quorum.survives_loss_of(|it| it.fault_set == Some(set)) {
                return None;
            }
        }
        let mut absent: BTreeSet<_> = quorum.voters().filter(|it| it.is_down()).map(|it| it.id).collect();
        let is_away = |id: &MdmId| quorum.member(*id).is_some_and(|it| it.is_down() || it.is_in_maintenance);
        for (a, b) in &quorum.cut_links {
            absent.insert([*a, *b].into_iter().find(is_away)?);
        }
        Some(absent.into_iter().map(|id| Noun::Mdm.named(id)).collect())
    }

    /// Returns the servers for which a pool lacks replicas or shards.
    fn absent_servers(&self, pool: &Pool) -> Option<Vec<Object>> {
        let state = self.state;
        let is_alive = |id: DeviceId| state.device(id).is_some_and(|device| device.alive);
        let mut lacking = BTreeSet::new();
        for pg in state.pgs_of(pool.id).filter(|pg| state.pg_state(pg) != PgState::Active) {
            let assigned = pg.replicas.iter().copied().filter(|id| Some(*id) != pg.move_target());
            lacking.extend(assigned.filter(|id| !pg.is_whole_on(*id) || !is_alive(*id)));
        }
        let mut away = BTreeSet::new();
        let mut resyncing = BTreeSet::new();
        for id in lacking {
            let sds = state.sds(state.device(id)?.sds)?;
            if sds.alive && !is_alive(id) {
                return None;
            }
            let servers = if sds.alive && sds.maintenance.is_none() { &mut resyncing } else { &mut away };
            servers.insert(sds.name.as_str());
        }
        // Replicas that are rebuilt elsewhere no longer name the server that has failed.
        let servers = state.all_devices().filter(|it| it.pool == Some(pool.id)).filter_map(|it| state.sds(it.sds));
        let mut failed = servers.filter(|sds| !sds.alive && sds.maintenance.is_none()).peekable();
        if failed.peek().is_some() && (!resyncing.is_empty() || away.is_empty()) {
            away.extend(failed.map(|sds| sds.name.as_str()));
        } else {
            away.extend(resyncing);
        }
        Some(away.into_iter().map(|name| Noun::Sds.named(name)).collect())
    }
}

fn absence(state: &State, quorum: &Quorum, node: &Node, daemon: &Daemon) -> Absence {
    let servers = || node.daemons_of(Kind::Sds);
    let has_turn = |server: &Daemon| state.sds(SdsId(server.id as u32)).is_some_and(|sds| sds.maintenance.is_some());
    // The maintenance of one server among several excuses no other daemon.
    let is_nodes_turn = node.is_in_maintenance && servers().all(has_turn);
    // Its data has moved, so the daemons that go next are no news, unless they cannot go.
    let is_next =
        |it: &Chore| it.kind() == ChoreKind::Removal && it.obstacle.is_empty() && it.daemons.contains(&daemon.key());
    let is_leaving = node.chore.as_ref().is_some_and(is_next) && servers().next().is_none();
    let is_planned = match daemon.kind {
        _ if is_leaving => true,
        Kind::Sds => has_turn(daemon),
        Kind::Mdm => quorum.member(MdmId(daemon.id)).is_some_and(|member| member.is_in_maintenance),
        Kind::Sdc | Kind::Mgmt => is_nodes_turn,
    };
    let name = if daemon.kind == Kind::Sds && !is_nodes_turn { &daemon.name } else { &node.name };
    // While one of its several servers runs, the node is not dead, and each of the others has failed by itself.
    let stands_for_node = match servers().count() > 1 && servers().any(|server| server.is_active) {
        true => Some(daemon).filter(|daemon| daemon.kind == Kind::Sds),
        false => node.daemons.first(),
    };
    Absence { turn: is_planned.then(|| name.clone()), stands_for_node: stands_for_node.map(object_of) }
}

/// Returns a daemon as the finding about its failure names it.
fn object_of(daemon: &Daemon) -> Object {
    match daemon.kind {
        Kind::Mdm => Noun::Mdm.named(daemon.id),
        Kind::Sds | Kind::Sdc | Kind::Mgmt => Noun::from(daemon.kind).named(&daemon.name),
    }
}
