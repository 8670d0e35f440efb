//! The simulated processes' probes, and a leader that acts on their reports as the real MDM does.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use pflex_links::{Arbiter, Candidate, Layout, LinkEnd, Outcome, PROBE_TIMEOUT, PgShape, Probe, Schedule, State, plan};
use pflex_proto::ids::{DeviceId, PoolId, SdcId, SdsId};
use pflex_testing::links::{Fault, Port, Site};

use super::{device, host};
use crate::{
    Proposal, ProposalReason,
    testing::sim::world::{MS, SimEvent, World},
};

const TICK: u64 = 50 * MS;
const REPORT_INTERVAL: u64 = 1_000 * MS;
const ELECTION: u64 = 1_000 * MS;
/// How long a process takes to find a follower that relays. The product counts from its last heartbeat.
const DETOUR: u64 = 1_800 * MS;
/// TCP gives up on a connection after this long.
const USER_TIMEOUT: u64 = 6_000 * MS;
const MAX_HOLD: Duration = Duration::from_secs(10);

pub(crate) struct Links {
    site: Site,
    min_in_sync: usize,
    faults: Vec<Fault>,
    /// When the faults began, and when they end.
    period: (u64, u64),
    leader: Option<usize>,
    arbiter: Arbiter,
    processes: BTreeMap<LinkEnd, Process>,
    /// `false` plants the behaviour of release 0.5.0.
    pub(super) is_planning: bool,
}

struct Process {
    host: usize,
    schedule: Schedule,
    lost: Vec<Probe>,
    /// When the last report was sent, and the bad links in it.
    reported: (u64, Vec<(LinkEnd, State)>),
    cut_from_leader_until: u64,
}

impl Links {
    pub(super) fn new(site: Site, leader: usize, min_in_sync: usize) -> Self {
        let servers = || site.servers.iter().map(|host| (server(device(*host)), *host));
        let clients = site.clients.iter().map(|host| (LinkEnd::Client(SdcId(*host as u32 + 1)), *host));
        let process = |(node, host): (LinkEnd, usize)| {
            let mut schedule = Schedule::new(host);
            let peers = servers().map(|(peer, _)| peer).filter(|peer| *peer != node);
            schedule.set_candidates(peers.map(|peer| Candidate { peer, life: 1, is_down: false, is_local: false }));
            let reported = (host as u64 * 2 * TICK, Vec::new());
            (node, Process { host, schedule, lost: Vec::new(), reported, cut_from_leader_until: 0 })
        };
        let processes = servers().chain(clients).map(process).collect();
        let arbiter = Arbiter::default();
        let faults = Vec::new();
        let leader = Some(leader);
        Self { site, min_in_sync, faults, period: (0, 0), leader, arbiter, processes, is_planning: true }
    }

    /// Returns the share of the round trips that are lost.
    fn loss(&self, a: usize, b: usize, port: Port) -> u64 {
        let faults = self.faults.iter().filter(|fault| fault.hits(a, b, port));
        100 - faults.fold(100, |passed, fault| passed * u64::from(100 - fault.loss_percent) / 100)
    }

    fn connects(&self, a: usize, b: usize, port: Port) -> bool {
        self.loss(a, b, port) < 100
    }

    fn followers(&self, leader: usize) -> impl Iterator<Item = usize> {
        self.site.mdms.iter().copied().filter(move |mdm| self.connects(leader, *mdm, Port::Raft))
    }

    /// Returns how long a process on this host takes to reach the leader; `None` if it cannot.
    fn time_to_leader(&self, host: usize) -> Option<u64> {
        let leader = self.leader?;
        let reaches = |mdm| self.connects(host, mdm, Port::Api);
        if reaches(leader) { Some(0) } else { self.followers(leader).any(reaches).then_some(DETOUR) }
    }

    fn report(&mut self, now: u64, node: LinkEnd) {
        let process = self.processes.get_mut(&node).expect("a process");
        let time = Duration::from_nanos(now);
        process.reported = (now, process.schedule.trouble(time));
        self.arbiter.table.record(time, node, 1, process.schedule.reports(time));
    }
}

impl fmt::Display for Links {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "leader {:?}, {:?}", self.leader, self.arbiter.plan())
    }
}

const fn server(device: DeviceId) -> LinkEnd {
    LinkEnd::Server(SdsId(device.0))
}

impl World {
    /// Returns the hosts, with the replicas that are in sync now.
    pub(super) fn site(&self) -> Site {
        let links = self.links.as_ref().expect("a simulation of links");
        let in_sync = |pg| self.mdm.config(pg).in_sync.iter().map(|member| host(member.device)).collect();
        let data = self.mdm.pgs().into_iter().map(|pg| (in_sync(pg), links.min_in_sync)).collect();
        Site { data, ..links.site.clone() }
    }

    pub(super) fn set_faults(&mut self, faults: Vec<Fault>, until: u64) {
        let now = self.now;
        let mut links = self.links.take().expect("a simulation of links");
        links.faults = faults;
        links.period = (now, until);
        let has_majority = |mdm: &usize| links.followers(*mdm).count() > links.site.mdms.len() / 2;
        let leader = links.leader.iter().chain(&links.site.mdms).copied().find(has_majority);
        let election = if std::mem::replace(&mut links.leader, leader) == leader { 0 } else { ELECTION };
        if election > 0 {
            links.arbiter = Arbiter::default();
        }
        for (node, host) in links.processes.iter().map(|(node, it)| (*node, it.host)).collect::<Vec<_>>() {
            let cut_until = links.time_to_leader(host).map_or(until, |delay| now + delay.max(election));
            links.processes.get_mut(&node).expect("listed").cut_from_leader_until = cut_until;
            if matches!(node, LinkEnd::Server(_)) {
                self.nodes.get_mut(&device(host)).expect("a server").mdm_blocked_until = cut_until;
            }
        }
        for (a, b) in self.pairs() {
            self.network.block((a, b), if links.connects(host(a), host(b), Port::Data) { 0 } else { until });
        }
        self.links = Some(links);
    }

    /// Whether a message between a client and a device arrives.
    pub(crate) fn reaches(&mut self, client: usize, to: DeviceId) -> bool {
        let Some(links) = &self.links else { return true };
        let has_map = links.time_to_leader(client).is_some();
        has_map && !self.rng.percent(links.loss(client, host(to), Port::Data))
    }

    /// Whether the leader defers this proposal.
    pub(crate) fn is_deferred(&mut self, from: DeviceId, proposal: &Proposal) -> bool {
        let links = self.links.as_mut().filter(|links| links.is_planning);
        let (Some(links), ProposalReason::SecondaryTimedOut(target)) = (links, proposal.reason) else { return false };
        let now = Duration::from_nanos(self.now);
        links.processes.get_mut(&server(from)).expect("a server").schedule.suspect(now, server(target.device));
        links.report(self.now, server(from));
        !self.mdm.is_down(target.device) && !links.arbiter.may_evict(now, SdsId(from.0), target.sds)
    }

    pub(crate) fn tick_links(&mut self) {
        self.after(TICK, SimEvent::Links);
        let mut links = self.links.take().expect("a simulation of links");
        self.stall_connections(&links);
        links.processes.keys().copied().collect::<Vec<_>>().into_iter().for_each(|node| self.probe(&mut links, node));
        if links.is_planning && links.leader.is_some() {
            self.follow_plan(&mut links);
        }
        self.links = Some(links);
    }

    /// TCP pauses a lossy connection while it retransmits, and ends one that is cut.
    fn stall_connections(&mut self, links: &Links) {
        for (a, b) in self.pairs() {
            match links.loss(host(a), host(b), Port::Data) {
                100 if (USER_TIMEOUT..USER_TIMEOUT + TICK).contains(&(self.now - links.period.0)) => {
                    self.disconnect((a, b))
                }
                loss @ 1..100 if self.rng.percent(loss / 4) => {
                    let pause = (200 * MS) << self.rng.below(5);
                    self.network.block((a, b), links.period.1.min(self.now + pause));
                }
                _ => {}
            }
        }
    }

    fn probe(&mut self, links: &mut Links, node: LinkEnd) {
        let now = Duration::from_nanos(self.now);
        let mut process = links.processes.remove(&node).expect("a process");
        for probe in process.schedule.take_due(now) {
            let LinkEnd::Server(peer) = probe.peer else { continue };
            match self.rng.percent(links.loss(process.host, host(DeviceId(peer.0)), Port::Data)) {
                true => process.lost.push(probe),
                false => process.schedule.record(now, probe, Outcome::LargeAnswered(Duration::ZERO)),
            }
        }
        for probe in process.lost.extract_if(.., |probe| now - probe.sent_at >= PROBE_TIMEOUT) {
            process.schedule.record(now, probe, Outcome::Lost);
        }
        let since = self.now.saturating_sub(process.reported.0);
        let has_news = || (since / TICK).is_multiple_of(5) && process.schedule.trouble(now) != process.reported.1;
        let is_due = self.now >= process.cut_from_leader_until && (since >= REPORT_INTERVAL || has_news());
        links.processes.insert(node, process);
        if is_due {
            links.report(self.now, node);
        }
    }

    fn follow_plan(&mut self, links: &mut Links) {
        let now = Duration::from_nanos(self.now);
        let is_poll = (self.now / TICK).is_multiple_of(4);
        if let Some(evidence) = is_poll.then(|| links.arbiter.refresh(now, MAX_HOLD, false)).flatten() {
            let plan = plan(&self.link_layout(links), &evidence, links.arbiter.plan());
            plan.down.iter().for_each(|server| self.mdm.mark_down(DeviceId(server.0)));
            let penalties = plan.penalties(PoolId(1));
            for pg in self.mdm.pgs() {
                let config = self.mdm.config(pg);
                let penalty = |it: &DeviceId| penalties.get(&SdsId(it.0)).copied();
                let replicas = config.primary.into_iter().chain(config.in_sync.iter().map(|member| member.device));
                if let Some(best) = replicas.min_by_key(penalty) {
                    self.mdm.move_primary(pg, best);
                }
            }
            links.arbiter.adopt(plan);
        }
        self.mdm.withheld = self.nodes.keys().copied().filter(|it| links.arbiter.withholds(now, SdsId(it.0))).collect();
    }

    fn link_layout(&self, links: &Links) -> Layout {
        let is_present = |node| links.arbiter.table.is_present(Duration::from_nanos(self.now), node);
        let runs = |device: &DeviceId| is_present(server(*device));
        let servers =
            |devices: Vec<DeviceId>| devices.into_iter().filter(runs).map(|it| SdsId(it.0)).collect::<Vec<_>>();
        let mut layout = Layout::default();
        layout.servers.extend(servers(self.nodes.keys().copied().collect()).into_iter().map(|server| (server, None)));
        for pg in self.mdm.pgs() {
            let replicas = servers(self.mdm.replicas(pg).to_vec());
            let in_sync = servers(self.mdm.complete(pg).iter().map(|member| member.device).collect());
            let min_in_sync = links.min_in_sync;
            let holders = Vec::new();
            let shape = PgShape { pool: pg.pool, replicas, in_sync, min_in_sync, holders, min_holders: 0 };
            *layout.pgs.entry(shape).or_default() += 1;
        }
        let clients = self.clients.iter().map(|client| client.key.sdc).filter(|sdc| is_present(LinkEnd::Client(*sdc)));
        layout.clients.extend(clients.map(|sdc| (sdc, BTreeSet::from([PoolId(1)]))));
        layout
    }
}
