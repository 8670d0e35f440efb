//! The links between the processes: takes their reports, lists them, and names their faults (safety rule S40).

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pflex_common::{display::format_duration, registration::quoted};
use pflex_links::{Fault, LinkEnd, MAX_REPORTS, Pair, Plan, Report, State as LinkState};
use pflex_mdm_core::{
    health::{Code, Finding, Noun, Severity},
    quorum::MemberRecord,
    state::{
        State,
        model::{Component, Kind},
    },
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::{MdmId, ProcessId, VolumeId},
    pb::{self, LinksReply, LinksRequest},
};
use tonic::Status;

use super::stalls::REPORT_VALID;
use crate::{
    api::Mdm,
    liveness::{
        ProgressReport,
        links::{describe_peers, label},
    },
};

const DEFAULT_ROWS: usize = 256;
const MAX_ROWS: usize = 4_096;
/// A network that has split in two has a fault for every server. `pflex links` lists the rest.
const MAX_FINDINGS: usize = 32;

/// Passes reports on links to the leader's arbiter, and describes its table.
#[derive(Clone)]
pub(crate) struct Links {
    mdm: Mdm,
}

impl Links {
    pub(in crate::api) fn new(mdm: &Mdm) -> Self {
        Self { mdm: mdm.clone() }
    }

    pub(in crate::api) fn record_links(&self, from: LinkEnd, process: ProcessId, links: &[pb::LinkReport]) {
        let parse = |link: &pb::LinkReport| {
            let report = Report::from_message(link)?;
            if link.address.is_empty() {
                return Some(report);
            }
            let mut members = self.mdm.group().status().members.into_iter();
            let (id, _) = members.find(|(_, node)| node.api_address == link.address)?;
            Some(Report { peer: LinkEnd::Mdm(id), ..report })
        };
        let reports = links.iter().take(MAX_REPORTS).filter_map(parse).collect();
        let (mut arbiter, now) = self.mdm.liveness().links();
        match from {
            // An MDM's acknowledgements show its restarts sooner than its reports do.
            LinkEnd::Mdm(_) => {
                arbiter.table.record_contact(now, from);
                arbiter.table.record(now, from, 0, reports);
            }
            LinkEnd::Client(_) | LinkEnd::Server(_) => arbiter.table.record(now, from, process.0.as_u128(), reports),
        }
    }

    pub(super) fn list_links(&self, request: &LinksRequest) -> Result<LinksReply, Status> {
        let is_known = |kind| self.mdm.read_local(|state| state.component_named(kind, &request.name).is_some());
        if !request.name.is_empty() && ![Kind::Sds, Kind::Sdc, Kind::Mdm].into_iter().any(is_known) {
            let what = format!("no server, client or MDM is named {}", quoted(&request.name));
            return Err(grpc_error_status::status(Reason::NotFound, what));
        }
        let mut links: Vec<_> = {
            let (arbiter, now) = self.mdm.liveness().links();
            let is_avoided = |from, to| arbiter.table.fault(now, from, to).is_some();
            arbiter.table.links(now).map(|(from, link)| (is_avoided(from, link.peer), from, *link)).collect()
        };
        links.sort_by_key(|(is_avoided, _, link)| {
            Reverse((*is_avoided, link.state, link.lost * 100 / link.probes.max(1)))
        });
        let limit = if request.limit == 0 { DEFAULT_ROWS } else { MAX_ROWS.min(request.limit as usize) };
        let mdms = self.mdm.group().status().members;
        self.mdm.read_local_copy(|state| {
            let is_named = |node| label(state, node).is_some_and(|it| it.name == request.name);
            links.retain(|(_, from, link)| request.name.is_empty() || is_named(*from) || is_named(link.peer));
            let rows = links.iter().filter_map(|(avoided, from, link)| row(state, &mdms, *avoided, *from, link));
            Ok(LinksReply { links: rows.take(limit).collect(), total: links.len() as u32 })
        })
    }

    pub(super) fn link_findings(&self, state: &State) -> Vec<Finding> {
        let (faults, plan, now) = {
            let (arbiter, now) = self.mdm.liveness().links();
            (arbiter.table.faults(now).collect::<Vec<_>>(), arbiter.plan().clone(), now)
        };
        if faults.is_empty() || self.mdm.group().leader_term().is_none() {
            return Vec::new();
        }
        Faults { state, plan: &plan, reports: &self.mdm.reports().progress_reports(REPORT_VALID), now }.findings(faults)
    }
}

fn row(
    state: &State,
    mdms: &BTreeMap<MdmId, MemberRecord>,
    avoided: bool,
    from: LinkEnd,
    link: &Report,
) -> Option<pb::Link> {
    let address = match (from, link.peer) {
        (LinkEnd::Mdm(_), LinkEnd::Mdm(id)) => mdms.get(&id)?.raft_address.clone(),
        (_, LinkEnd::Mdm(id)) => mdms.get(&id)?.api_address.clone(),
        (_, LinkEnd::Server(id)) => state.sds(id)?.registration.as_ref()?.addresses.data.clone(),
        (_, LinkEnd::Client(_)) => return None,
    };
    let pb::LinkReport { state: link_state, probes, lost, rtt_us, .. } = link.to_message();
    let from = label(state, from)?.into();
    let to = label(state, link.peer)?.into();
    Some(pb::Link { from, to, address, state: link_state, avoided, probes, lost, rtt_us })
}

/// What the findings about links are made from.
struct Faults<'a> {
    state: &'a State,
    plan: &'a Plan,
    reports: &'a BTreeMap<Component, ProgressReport>,
    now: Duration,
}

impl Faults<'_> {
    /// Gives each link to the end that has more faults, because that is the host whose cable is the likely cause.
    fn findings(&self, mut faults: Vec<(Pair, Fault)>) -> Vec<Finding> {
        let refused = self
            .state
            .health()
            .unreachable_servers()
            .map(|(sdc, it)| (LinkEnd::Client(sdc.id), LinkEnd::Server(it.sds)));
        let refused: BTreeSet<Pair> = refused.collect();
        // `server-unreachable` and `mdm-link-down` name those.
        faults.retain(|(ends, fault)| match ends {
            (LinkEnd::Mdm(_), _) => fault.state != LinkState::Down,
            (LinkEnd::Client(_) | LinkEnd::Server(_), _) => !refused.contains(ends),
        });
        let mut counts: BTreeMap<LinkEnd, usize> = BTreeMap::new();
        faults.iter().flat_map(|((a, b), _)| [*a, *b]).for_each(|end| *counts.entry(end).or_default() += 1);
        let is_cut_off = |node| matches!(node, LinkEnd::Server(id) if self.plan.cut_off.contains(&id));
        let mut groups: BTreeMap<_, Vec<(LinkEnd, Fault)>> = BTreeMap::new();
        for ((a, b), fault) in faults {
            let blame = |end| (is_cut_off(end), counts[&end]);
            let (own, peer) = if blame(b) > blame(a) { (b, a) } else { (a, b) };
            let code = match fault.state {
                LinkState::Down => Code::LinkDown,
                LinkState::DropsLarge => Code::PacketsDropped,
                LinkState::Lossy | LinkState::Good => Code::LinkLossy,
            };
            groups.entry((!fault.is_current, Reverse(blame(own)), own, code)).or_default().push((peer, fault));
        }
        let finding = |((_, _, own, code), peers): (_, Vec<_>)| self.finding(own, code, &peers);
        groups.into_iter().filter_map(finding).take(MAX_FINDINGS).collect()
    }

    fn finding(&self, own: LinkEnd, code: Code, peers: &[(LinkEnd, Fault)]) -> Option<Finding> {
        let is_current = peers.iter().any(|(_, fault)| fault.is_current);
        let mut cause = describe_peers(self.state, peers);
        let mut related: Vec<_> = peers.iter().filter_map(|(peer, _)| label(self.state, *peer)).collect();
        if is_current {
            let waiting = self.waiting_volumes(own, peers);
            cause.extend(
                self.state.health().describe_volumes(&waiting).map(|volumes| format!("; IO to {volumes} waits")),
            );
            let volumes = waiting.iter().filter_map(|id| self.state.volume(*id));
            related.extend(volumes.map(|volume| Noun::Volume.named(&volume.name)));
            cause += self.effect(own, peers);
        } else {
            let left = peers.iter().map(|(_, fault)| fault.held_until.saturating_sub(self.now)).max()?;
            cause += &format!(" for another {}", format_duration(Duration::from_secs(left.as_secs() + 1)));
        }
        let severity = if is_current { Severity::Warning } else { Severity::Info };
        let age = self.now.saturating_sub(peers.iter().map(|(_, fault)| fault.since).min()?);
        Some(Finding { related, ..Finding::new(code, severity, label(self.state, own)?, cause).with_age(age) })
    }

    fn effect(&self, own: LinkEnd, peers: &[(LinkEnd, Fault)]) -> &'static str {
        let is_mdm = |node: &LinkEnd| matches!(node, LinkEnd::Mdm(_));
        match own {
            LinkEnd::Server(id) if self.plan.down.contains(&id) => {
                "; the server is kept down, so that the others can serve"
            }
            LinkEnd::Server(id) if self.plan.cut_off.contains(&id) => {
                "; the server stays active, because some PGs need it"
            }
            LinkEnd::Client(id) if self.plan.unserved.contains(&id) => "; the client cannot be given all its data",
            _ if peers.iter().all(|(peer, _)| is_mdm(peer) != is_mdm(&own)) => "; other MDMs relay the calls",
            LinkEnd::Client(_) | LinkEnd::Server(_) | LinkEnd::Mdm(_) => "",
        }
    }

    /// Returns the waiting volumes of the pools of these links' servers: on the clients at their ends, or on any client
    /// if they join servers that are both in use.
    fn waiting_volumes(&self, own: LinkEnd, peers: &[(LinkEnd, Fault)]) -> Vec<VolumeId> {
        let ends = || peers.iter().map(|(peer, _)| *peer).chain([own]);
        let servers: Vec<_> =
            ends().filter_map(|end| if let LinkEnd::Server(id) = end { Some(id) } else { None }).collect();
        let pools: BTreeSet<_> = servers.iter().flat_map(|id| self.state.devices_of(*id)).map(|it| it.pool).collect();
        let concerns_all = servers.len() > 1 && matches!(own, LinkEnd::Server(id) if !self.plan.down.contains(&id));
        let is_end = |client: LinkEnd| ends().any(|end| end == client);
        let reports = self.reports.iter().filter(|(sdc, _)| concerns_all || is_end(LinkEnd::Client(sdc.id.into())));
        let volumes =
            reports.flat_map(|(_, it)| &it.waiting).filter_map(|io| self.state.volume(VolumeId(io.volume_id)));
        let volumes = volumes.filter(|volume| pools.contains(&Some(volume.pool))).map(|volume| volume.id);
        Vec::from_iter(volumes.collect::<BTreeSet<_>>())
    }
}
