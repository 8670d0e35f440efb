//! Decides who is cut off.
//!
//! The servers that stay must all reach each other. Among the sets whose removal achieves that (`covers`), the planner
//! takes the one that leaves the most clients with all their data. A server that is cut off is marked down only if its
//! PGs can do without it. Otherwise it stays active, and merely gives up what others can take.

mod covers;
#[cfg(test)]
mod tests;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use pflex_proto::ids::{FaultSetId, PoolId, SdcId, SdsId};

/// The most kinds of client that are weighed, the commonest first. Each costs a pass over the affected PGs.
const MAX_CLIENT_KINDS: usize = 32;

type Servers = BTreeSet<SdsId>;

/// The bad links. A value of `false` marks one that works again, but is not yet trusted.
#[derive(Clone, Debug, Default)]
pub struct Evidence {
    /// Between two servers.
    pub servers: BTreeMap<(SdsId, SdsId), bool>,
    /// From a client to a server.
    pub clients: BTreeMap<(SdcId, SdsId), bool>,
    /// How many of each server's links lose probes, with or without a verdict.
    pub troubled_links: BTreeMap<SdsId, usize>,
}

/// Where the data is, and who uses it.
#[derive(Clone, Debug, Default)]
pub struct Layout {
    /// The servers that run, whether or not they are marked down.
    pub servers: BTreeMap<SdsId, Option<FaultSetId>>,
    /// How many PGs have each shape.
    pub pgs: BTreeMap<PgShape, usize>,
    /// The pools of each active client's volumes.
    pub clients: BTreeMap<SdcId, BTreeSet<PoolId>>,
}

/// A PG, by the running servers of its working devices.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PgShape {
    /// The PG's pool.
    pub pool: PoolId,
    /// The assigned replicas.
    pub replicas: Vec<SdsId>,
    /// Those that have every acknowledged write.
    pub in_sync: Vec<SdsId>,
    /// How many replicas a write needs.
    pub min_in_sync: usize,
    /// The complete holders of a coded PG.
    pub holders: Vec<SdsId>,
    /// How many of those a read needs.
    pub min_holders: usize,
}

/// What the leader does about the bad links.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Plan {
    /// The servers without which all others reach each other.
    pub cut_off: Servers,
    /// Those of them that are marked down.
    pub down: Servers,
    /// The servers that each client should not need.
    pub unreached: BTreeMap<SdcId, Servers>,
    /// The pools of those clients.
    pub pools: BTreeMap<SdcId, BTreeSet<PoolId>>,
    /// The clients that cannot be given all their data.
    pub unserved: BTreeSet<SdcId>,
}

/// How much speaks against a server as a primary. The fields are in the order of their weight.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Penalty {
    /// The server is cut off from others.
    pub is_cut_off: bool,
    /// The clients that miss the server, and have all their data without it.
    pub served_clients: usize,
    /// The other clients that miss it. They count less, so that all PGs prefer the same clients.
    pub unserved_clients: usize,
}

impl Plan {
    /// Returns the penalty of each server that has one, as a primary in `pool`.
    pub fn penalties(&self, pool: PoolId) -> BTreeMap<SdsId, Penalty> {
        let uses_pool = |client: &SdcId| self.pools.get(client).is_some_and(|pools| pools.contains(&pool));
        let cut_off = Penalty { is_cut_off: true, ..Penalty::default() };
        let mut penalties: BTreeMap<_, _> = self.cut_off.iter().map(|server| (*server, cut_off)).collect();
        for (client, servers) in self.unreached.iter().filter(|(client, _)| uses_pool(client)) {
            for server in servers {
                let penalty = penalties.entry(*server).or_default();
                match self.unserved.contains(client) {
                    true => penalty.unserved_clients += 1,
                    false => penalty.served_clients += 1,
                }
            }
        }
        penalties
    }
}

impl Evidence {
    /// Whether no link is bad.
    pub fn is_empty(&self) -> bool {
        self.servers.is_empty() && self.clients.is_empty()
    }
}

/// Plans for these faults. A link that works again is avoided too, unless that costs availability.
pub fn plan(layout: &Layout, evidence: &Evidence, before: &Plan) -> Plan {
    let (damage, cautious) = Problem::new(layout, evidence, |_| true).solve(before);
    let has_held = evidence.servers.values().chain(evidence.clients.values()).any(|is_current| !is_current);
    if damage == Damage::default() || !has_held {
        return cautious;
    }
    let (lesser, plan) = Problem::new(layout, evidence, |is_current| is_current).solve(before);
    if lesser < damage { plan } else { cautious }
}

/// What a choice of servers costs. The fields are in the order of their weight.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
struct Damage {
    unserved_clients: usize,
    /// For each client, the PGs that it cannot use.
    blocked: usize,
    /// The PGs that no client can use.
    stopped: usize,
}

/// Clients with the same pools and the same bad links.
struct ClientKind<'a> {
    pools: &'a BTreeSet<PoolId>,
    unreached: Servers,
    clients: Vec<SdcId>,
}

struct Problem<'a> {
    layout: &'a Layout,
    evidence: &'a Evidence,
    conflicts: Vec<(SdsId, SdsId)>,
    unreached: BTreeMap<SdcId, Servers>,
    kinds: Vec<ClientKind<'a>>,
    /// The PGs that a bad link touches, and that would work without it.
    pgs: Vec<(&'a PgShape, usize)>,
}

impl<'a> Problem<'a> {
    fn new(layout: &'a Layout, evidence: &'a Evidence, counts: impl Fn(bool) -> bool) -> Self {
        // Servers of one fault set share no PG.
        let may_share = |(a, b): &(SdsId, SdsId)| {
            layout.servers.get(a).zip(layout.servers.get(b)).is_some_and(|(a, b)| a.is_none() || a != b)
        };
        let bad = evidence.servers.iter().filter(|(_, is_current)| counts(**is_current));
        let conflicts: Vec<_> = bad.map(|(ends, _)| *ends).filter(may_share).collect();
        let mut unreached: BTreeMap<SdcId, Servers> = BTreeMap::new();
        for ((client, server), _) in evidence.clients.iter().filter(|(_, is_current)| counts(**is_current)) {
            if layout.clients.contains_key(client) {
                unreached.entry(*client).or_default().insert(*server);
            }
        }
        let mut kinds: BTreeMap<_, Vec<SdcId>> = BTreeMap::new();
        for (client, pools) in &layout.clients {
            kinds.entry((unreached.get(client).cloned().unwrap_or_default(), pools)).or_default().push(*client);
        }
        let mut kinds: Vec<_> =
            kinds.into_iter().map(|((unreached, pools), clients)| ClientKind { pools, unreached, clients }).collect();
        kinds.sort_by_key(|kind| (Reverse(kind.clients.len()), kind.unreached.len()));
        let ends = conflicts.iter().flat_map(|(a, b)| [*a, *b]);
        let involved: Servers = ends.chain(unreached.values().flatten().copied()).collect();
        let pgs = layout.pgs.iter().map(|(pg, count)| (pg, *count));
        let pgs = pgs.filter(|(pg, _)| pg.servers().any(|it| involved.contains(it)) && pg.recovers(&Servers::new()));
        Self { layout, evidence, conflicts, unreached, kinds, pgs: pgs.collect() }
    }

    fn solve(self, before: &Plan) -> (Damage, Plan) {
        let judge = |cut_off: Servers| {
            let (damage, unserved) = self.damage(&cut_off);
            let newly = cut_off.difference(&before.cut_off).count();
            let troubled: usize = cut_off.iter().filter_map(|it| self.evidence.troubled_links.get(it)).sum();
            // Between equals, the servers with the lowest ids stay.
            ((damage, newly, cut_off.len(), Reverse(troubled), Reverse(cut_off)), unserved)
        };
        let candidates = covers::candidates(&self.conflicts, &self.layout.servers, &before.cut_off);
        let ((damage, .., Reverse(cut_off)), unserved) =
            candidates.into_iter().map(judge).min().expect("every graph has a cover");
        let down = self.down(&cut_off, &before.down);
        let pools = self.layout.clients.iter().filter(|(client, _)| self.unreached.contains_key(client));
        let pools = pools.map(|(client, pools)| (*client, pools.clone())).collect();
        (damage, Plan { cut_off, down, unreached: self.unreached, pools, unserved })
    }

    /// Returns the servers of `cut_off` that are marked down.
    fn down(&self, cut_off: &Servers, were_down: &Servers) -> Servers {
        let mut down = cut_off.clone();
        for (pg, _) in self.pgs.iter().filter(|(pg, _)| !pg.serves(cut_off)) {
            pg.servers().for_each(|server| _ = down.remove(server));
        }
        let mut bad_links: BTreeMap<SdsId, Vec<SdsId>> = cut_off.iter().map(|server| (*server, Vec::new())).collect();
        for (a, b) in self.conflicts.iter().filter(|ends| self.evidence.servers.get(ends) == Some(&true)) {
            bad_links.entry(*a).or_default().push(*b);
            bad_links.entry(*b).or_default().push(*a);
        }
        // A link that works again keeps a server down, but takes none down: that would only interrupt its resync. Nor
        // does a bad link whose other end is down. The server with the fewest bad links is spared first.
        let mut newly: Vec<_> = bad_links.into_iter().filter(|(server, _)| !were_down.contains(server)).collect();
        newly.sort_by_key(|(_, peers)| peers.len());
        for (server, peers) in newly {
            if peers.iter().all(|peer| down.contains(peer)) {
                down.remove(&server);
            }
        }
        down
    }

    /// Also returns the clients that are not served. A PG has one primary, so clients that miss different servers may
    /// exclude each other.
    fn damage(&self, cut_off: &Servers) -> (Damage, BTreeSet<SdcId>) {
        let (working, stopped): (Vec<_>, Vec<_>) = self.pgs.iter().partition(|(pg, _)| pg.recovers(cut_off));
        let mut damage = Damage { stopped: stopped.iter().map(|(_, count)| count).sum(), ..Damage::default() };
        let mut unserved = BTreeSet::new();
        let mut avoided: BTreeMap<PoolId, Servers> = BTreeMap::new();
        for kind in self.kinds.iter().take(MAX_CLIENT_KINDS) {
            let is_blocked = |(pg, _): &&(&PgShape, usize)| {
                let is_avoided = |server| avoided.get(&pg.pool).is_some_and(|servers| servers.contains(server));
                // A replica that is out of sync counts, because it is resynced.
                pg.replicas.iter().all(|it| cut_off.contains(it) || kind.unreached.contains(it) || is_avoided(it))
            };
            let unusable = stopped.iter().chain(working.iter().filter(is_blocked));
            let blocked: usize = unusable.filter(|(pg, _)| kind.pools.contains(&pg.pool)).map(|(_, count)| count).sum();
            if blocked == 0 {
                kind.pools.iter().for_each(|pool| avoided.entry(*pool).or_default().extend(&kind.unreached));
            } else {
                damage.blocked += blocked * kind.clients.len();
                unserved.extend(&kind.clients);
            }
        }
        damage.unserved_clients = unserved.len();
        unserved.extend(self.kinds.iter().skip(MAX_CLIENT_KINDS).flat_map(|kind| &kind.clients));
        (damage, unserved)
    }
}

impl PgShape {
    fn servers(&self) -> impl Iterator<Item = &SdsId> {
        self.replicas.iter().chain(&self.holders)
    }

    /// Whether the PG serves IO without these servers at once.
    fn serves(&self, without: &Servers) -> bool {
        count(&self.in_sync, without) >= self.min_in_sync.max(1) && count(&self.holders, without) >= self.min_holders
    }

    /// Whether it does so after a resync at the latest.
    fn recovers(&self, without: &Servers) -> bool {
        count(&self.in_sync, without) > 0
            && count(&self.replicas, without) >= self.min_in_sync
            && count(&self.holders, without) >= self.min_holders
    }
}

fn count(servers: &[SdsId], without: &Servers) -> usize {
    servers.iter().filter(|server| !without.contains(server)).count()
}
