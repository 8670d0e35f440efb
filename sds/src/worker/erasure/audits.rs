//! Paces the audits of a device's primaries, and tracks how far their rebuilds are.
//!
//! Pages have a fixed rate. Shards that a scrub verifies follow the scrub's rate, and all others the rebuild policy,
//! as one more resync in the [`ResyncThrottle`].

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    time::Duration,
};

use pflex_erasure::{PositionSet, Scheme, StripeId};
use pflex_proto::{ids::PgId, sizes_and_chunk_to_pg::BLOCK_SIZE};

use crate::{
    checksummed_payload::Payload,
    replication::{Pg, ResyncDemand, Time, erasure::CodedEvent, limits::TICK},
    store::{Store, shard_pg},
    worker::{
        context::env::Env,
        io::space::PoolSpace,
        pacing::resync_throttle::ResyncThrottle,
        pg::{
            coding::{coded_event, holders_of, rebuilding_holders},
            table::PgTable,
        },
    },
};

/// 10,240 rows a second.
const ROWS_PER_TICK: i64 = 512;
/// What a page costs beside its rows.
const PAGE_COST: i64 = 16;
/// Shards in flight on one device. Each fetches up to a MiB.
const MAX_REBUILDS: usize = 16;
/// Shards that one device verifies at a time. Each may fetch a whole stripe, and rebuilds need the rest of the above.
const MAX_VERIFICATIONS: usize = 12;
/// How often a PG is audited while a holder reports a damaged shard stack.
const DAMAGE_INTERVAL: Duration = Duration::from_secs(60);
/// How many computed shards are remembered until they are sent. One whose stripe was replaced is never sent.
const MAX_COMPUTED: usize = 64;

/// The audits of one device.
#[derive(Debug, Default)]
pub(crate) struct AuditPacer {
    /// The PGs that want a permit or have shards in flight.
    demands: BTreeMap<PgId, Demand>,
    /// The last scrub's rate in bytes a second; 0 is no limit. A holder that was down verifies after that has ended.
    scrub_rate: u64,
    /// What this tick may still do; negative after an overrun.
    rows: i64,
    scrub_bytes: i64,
    last_page: PgId,
    last_verified: PgId,
    /// The blocks on one holder that each PG's pass has compared.
    compared: HashMap<PgId, u64>,
    damage_audits: HashMap<PgId, Time>,
    computed: VecDeque<(PgId, StripeId)>,
}

#[derive(Clone, Copy, Debug)]
struct Demand {
    running: usize,
    wants: Option<Work>,
    is_verifying: bool,
    /// The failures that the PG's stripes survive, plus one: what the in-sync replicas are to a resync.
    copies: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Work {
    Page,
    Verification,
    Rebuild,
}

impl AuditPacer {
    /// Returns the name under which all rebuilds of shards ask the throttle for permits. No PG has it.
    pub(crate) fn throttle_id() -> PgId {
        shard_pg(PgId::default())
    }

    pub(crate) fn tick(&mut self, env: &Env, pgs: &mut PgTable, space: &PoolSpace, scrub_rate: Option<u64>) {
        self.scrub_rate = scrub_rate.unwrap_or(self.scrub_rate);
        self.rows = self.rows.min(0) + ROWS_PER_TICK;
        self.scrub_bytes = match self.scrub_rate {
            0 => i64::MAX,
            rate => self.scrub_bytes.min(0).saturating_add((rate as f64 * TICK.as_secs_f64()).ceil() as i64),
        };
        let now = env.time();
        self.compared.retain(|pg, _| space.of_pg(*pg).is_some());
        self.damage_audits.retain(|_, at| now.since(*at) < DAMAGE_INTERVAL);
        for (pg, _) in space.iter().filter(|(_, space)| space.has_damaged_holder) {
            self.damage_audits.entry(pg).or_insert_with(|| {
                pgs.push(pg, coded_event(CodedEvent::Audit { verify: false }));
                now
            });
        }
    }

    /// Notes what a core wants after an event.
    pub(crate) fn set_demand(&mut self, pg: PgId, core: &Pg<Payload>, scheme: Scheme) {
        let running = core.running_rebuilds();
        let wants_permit = core.wants_shard_permit();
        if running == 0 && !wants_permit {
            self.demands.remove(&pg);
            return;
        }
        let status = core.coded_status();
        let is_verifying = status.is_some_and(|status| status.is_verifying) && rebuilding_holders(core) == 0;
        let work = if status.is_none_or(|status| status.rebuilds == running) {
            Work::Page
        } else if is_verifying {
            Work::Verification
        } else {
            Work::Rebuild
        };
        let complete = holders_of(core).iter().filter(|holder| holder.is_complete && holder.member.is_some());
        let complete = complete.map(|holder| holder.position).collect::<PositionSet>().len();
        let copies = complete.saturating_sub(scheme.data_shards()) + 1;
        self.demands.insert(pg, Demand { running, wants: wants_permit.then_some(work), is_verifying, copies });
    }

    /// Returns a PG that may list its next page, or verify its next shard for a scrub.
    pub(crate) fn grant(&mut self, env: &Env, store: &Store, scheme: Scheme) -> Option<PgId> {
        if let Some(pg) = self.next_after(self.last_page, Work::Page).filter(|_| self.rows > 0) {
            self.last_page = pg;
            self.rows -= PAGE_COST;
            return self.take(pg);
        }
        let verifying: usize = self.demands.values().filter(|it| it.is_verifying).map(|it| it.running).sum();
        let pg = self
            .next_after(self.last_verified, Work::Verification)
            .filter(|_| self.scrub_bytes > 0 && verifying < MAX_VERIFICATIONS && !env.pacer.is_paused())?;
        // The k+m shards of a stripe together cost its data, as the replicas of a chunk do.
        let bytes = mean_shard_bytes(store, pg) * scheme.data_shards() as u64 / scheme.total_shards() as u64;
        self.last_verified = pg;
        self.scrub_bytes -= bytes as i64;
        self.take(pg)
    }

    /// Returns the PG that gets the throttle's permit. They finish one after the other, the most endangered first.
    pub(crate) fn grant_rebuild(&mut self) -> Option<PgId> {
        let (pg, _) = self.wanting(Work::Rebuild).min_by_key(|(pg, demand)| (demand.copies, *pg))?;
        self.take(pg)
    }

    pub(crate) fn update_throttle(&self, resync: &mut ResyncThrottle) {
        let syncing = self.demands.values().map(|demand| demand.running).sum();
        let copies = self.wanting(Work::Rebuild).map(|(_, demand)| demand.copies).min();
        let wants_permit = copies.is_some() && syncing < MAX_REBUILDS;
        resync.set_demand(Self::throttle_id(), ResyncDemand { syncing, wants_permit, in_sync: copies.unwrap_or(0) });
    }

    /// Charges the rows of a page, whose stripes take `widths` on a holder.
    pub(crate) fn on_page(&mut self, pg: PgId, is_first: bool, (rows, widths): (usize, u64)) {
        self.rows -= rows as i64;
        let compared = self.compared.entry(pg).or_default();
        *compared = widths + if is_first { 0 } else { *compared };
    }

    pub(crate) fn on_computed(&mut self, pg: PgId, stripe: StripeId) {
        self.computed.push_front((pg, stripe));
        self.computed.truncate(MAX_COMPUTED);
    }

    /// Returns whether a shard that is being sent was rebuilt, and not made by a seal.
    pub(crate) fn take_computed(&mut self, pg: PgId, stripe: StripeId) -> bool {
        self.computed
            .iter()
            .position(|computed| *computed == (pg, stripe))
            .and_then(|at| self.computed.remove(at))
            .is_some()
    }

    /// Estimates the shards that incomplete holders lack: all that the audit has not compared, and those it has queued.
    pub(crate) fn left_bytes(&self, store: &Store, pgs: &PgTable, space: &PoolSpace) -> u64 {
        let left = |pg: PgId| {
            let core = &pgs.get(&pg)?.core;
            let holders = Some(rebuilding_holders(core) as u64).filter(|holders| *holders > 0)?;
            let compared = self.compared.get(&pg).copied().unwrap_or(0);
            let ahead = store.usage(pg).stripe_widths.saturating_sub(compared) * u64::from(BLOCK_SIZE);
            Some(holders * ahead + core.coded_status()?.rebuilds as u64 * mean_shard_bytes(store, pg))
        };
        space.iter().filter_map(|(pg, _)| left(pg)).sum()
    }

    /// Forgets the demands, because the cores have lost their roles without an event.
    pub(crate) fn clear(&mut self) {
        self.demands.clear();
    }

    fn wanting(&self, work: Work) -> impl Iterator<Item = (PgId, &Demand)> {
        self.demands.iter().filter(move |(_, demand)| demand.wants == Some(work)).map(|(pg, demand)| (*pg, demand))
    }

    /// The PGs take turns.
    fn next_after(&self, last: PgId, work: Work) -> Option<PgId> {
        self.wanting(work).map(|(pg, _)| pg).min_by_key(|pg| (*pg <= last, *pg))
    }

    fn take(&mut self, pg: PgId) -> Option<PgId> {
        self.demands.get_mut(&pg)?.wants.take().map(|_| pg)
    }
}

fn mean_shard_bytes(store: &Store, pg: PgId) -> u64 {
    let usage = store.usage(pg);
    usage.stripe_widths * u64::from(BLOCK_SIZE) / usage.stripes.max(1)
}
