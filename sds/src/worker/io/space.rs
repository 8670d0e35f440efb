//! The space of a coded pool as one device sees it. As a holder it gives its PGs their limits. As a primary it admits
//! new data by those limits (E17), and slows writers to the speed of sealing.
//!
//! Reports are late by a round trip. The working space absorbs that, and reservations still guard each write (S4).

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::atomic::Ordering::Relaxed,
    time::Duration,
};

use pflex_erasure::{Admission, Credit, HolderSpace, PgLimit, Pressure, Scheme, WorkingSpace};
use pflex_proto::{
    ids::{ChunkId, DeviceId, Member, PgId},
    pb::CodedPgReport,
    pg_config::PgConfig,
    sizes_and_chunk_to_pg::{BLOCK_SIZE, CHUNK_SIZE},
};

use super::{
    absent_holders::{estimated_report, left_for_each_pg},
    pending_requests::PendingRequests,
};
use crate::{
    checksummed_payload::Payload,
    replication::{ClientWrite, RequestId, Time, erasure::Holder},
    store::{BlockRange, Store, shard_pg},
    worker::{
        context::env::Env,
        pacing::resync_throttle::ResyncThrottle,
        peers::{
            links::Links,
            progress::REPORT_INTERVAL,
            space_report::{PgSize, SpaceReport, size_in},
        },
        pg::{coding::holders_of, replica::LocalReplica, table::PgTable},
    },
};

const BLOCK: u64 = BLOCK_SIZE as u64;
/// A PG is reported as slowed for this long after a write has waited for sealing, so that a heartbeat sees it.
const SLOWED_FOR: Duration = Duration::from_secs(5);

/// What a seal frees is back within this time: it needs the watermark, the holders' deletions and a checkpoint.
const FREED_WITHIN: Duration = Duration::from_secs(5);
/// Writers need no credit once they have waited this long without any seal. The walk may need longer to find one.
const CREDIT_TIMEOUT: Duration = Duration::from_secs(1);

/// What the accounting of space reads.
pub(crate) struct SpaceContext<'a> {
    pub(crate) env: &'a Env,
    pub(crate) store: &'a Store,
    pub(crate) pgs: &'a PgTable,
    pub(crate) links: &'a Links,
    pub(crate) resync: &'a ResyncThrottle,
    pub(crate) pending: &'a PendingRequests,
    pub(crate) scheme: Scheme,
}

/// What seals can do about a shortage of space.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Outlook {
    #[default]
    Freeing,
    /// There are layers to seal, but their seals fail.
    Failing,
    NothingToSeal,
}

/// The decision on a write that needs space.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    /// It adds this many blocks to its PG's data.
    Admit(u32),
    Wait,
    Full(DeviceId),
}

/// The holders' space, for a PG whose primary is this device.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PgSpace {
    /// The lowest limit and its holder, for large and for small writes.
    limits: [Option<(PgLimit, DeviceId)>; 2],
    pressure: Pressure,
    /// The free space of the fullest holder, as a multiple of its working space.
    least_free: f64,
    pub(crate) holders: HolderSpace,
    /// The PG serves, and has the replicas and holders that a seal needs (S29, E9).
    pub(crate) may_seal: bool,
    pub(crate) has_damaged_holder: bool,
}

/// The space of the device's pool.
#[derive(Debug, Default)]
pub(crate) struct PoolSpace {
    /// `None` in a replicated pool.
    scheme: Option<Scheme>,
    /// The last report of this device and of each linked one.
    reports: HashMap<Member, SpaceReport>,
    /// The estimates for the holders without a report, in the PGs whose primary is here.
    absent: BTreeMap<DeviceId, Option<SpaceReport>>,
    reported_at: Time,
    /// The PGs with a damaged shard stack here, by this revision of the store's damage.
    damaged: (u64, BTreeSet<PgId>),
    pgs: HashMap<PgId, PgSpace>,
    /// The highest of any of these PGs. Seals earn by it.
    pressure: Pressure,
    is_short: bool,
    /// Changes when there may be something new to seal.
    fingerprint: [u64; 4],
    outlook: Outlook,
    credit: Credit,
    /// The credit that the oldest waiting write needs. Later writes must leave that credit, or the oldest would starve.
    awaited_credit: Option<u16>,
    /// When the last seal committed, and when a write first lacked credit after that.
    sealed_at: Option<Time>,
    starved_at: Option<Time>,
    has_waiters: bool,
    is_retry_due: bool,
    newest_waiter: RequestId,
    slowed_at: HashMap<PgId, Time>,
    /// Injected bug: admission ignores the limits of the other holders (E17).
    #[cfg(test)]
    pub(crate) ignores_holders: bool,
}

impl PoolSpace {
    pub(crate) const fn is_coded(&self) -> bool {
        self.scheme.is_some()
    }

    pub(crate) fn set_scheme(&mut self, scheme: Option<Scheme>) {
        if self.scheme != scheme {
            self.reports.clear();
            self.absent.clear();
            self.pgs.clear();
            self.scheme = scheme;
        }
    }

    pub(crate) fn on_report(&mut self, from: Member, report: SpaceReport) {
        if self.is_coded() {
            self.reports.insert(from, report);
        }
    }

    /// Updates the PGs' limits and publishes their figures. Returns the reports that are due for other devices.
    pub(crate) fn tick(&mut self, cx: &SpaceContext<'_>, outlook: Outlook) -> HashMap<DeviceId, SpaceReport> {
        let now = cx.env.time();
        let own = cx.env.own;
        self.outlook = outlook;
        self.reports.retain(|member, _| *member == own || cx.links.replication_to(*member).is_some());
        let is_pressed = cx.resync.working_space(cx.store).pressure(free_bytes(cx)).slows_writers();
        let is_primary =
            |replica: &LocalReplica| replica.config.as_ref().is_some_and(|it| it.primary == Some(own.device));
        let primaries = || cx.pgs.iter().filter(|(_, replica)| is_primary(replica));
        let holders = primaries().flat_map(|(_, replica)| holders_of(&replica.core));
        let absent: BTreeSet<_> = holders.filter(|it| self.report_of(it).is_none()).map(|it| it.device).collect();
        let is_due = now.since(self.reported_at) >= REPORT_INTERVAL || !absent.iter().eq(self.absent.keys());
        let mut reports = HashMap::new();
        if is_pressed || self.has_waiters || is_due {
            self.reported_at = now;
            let sizes;
            (reports, sizes) = self.make_reports(cx);
            self.reports.extend(reports.remove(&own.device).map(|report| (own, report)));
            let estimate =
                |device| Some(SpaceReport { pg_count: pg_count(cx.store), ..estimated_report(cx, device, &sizes)? });
            self.absent = absent.into_iter().map(|device| (device, estimate(device))).collect();
        }
        self.pgs = primaries().map(|(pg, replica)| (*pg, self.space_of(cx, *pg, replica))).collect();
        self.pressure = self.pgs.values().map(|space| space.pressure).max().unwrap_or_default();
        self.is_short = self.pgs.values().any(|space| space.holders.is_short);
        self.slowed_at.retain(|_, at| now.since(*at) < SLOWED_FOR);
        self.is_retry_due = true;
        self.sealed_at.take_if(|at| now.since(*at) > FREED_WITHIN);
        self.starved_at.take_if(|_| !self.pressure.slows_writers());
        self.publish(cx);
        reports
    }

    /// Decides on a write of blocks that have no slot. `admitted` counts the blocks of the PG's unanswered writes.
    pub(crate) fn admit(
        &mut self,
        env: &Env,
        store: &Store,
        (pg, admitted): (PgId, u64),
        write: &ClientWrite<Payload>,
        range: BlockRange,
    ) -> Verdict {
        let Some((scheme, space)) = self.scheme.zip(self.pgs.get(&pg).copied()) else { return self.wait(env, write) };
        let is_starved = self.starved_at.is_some_and(|at| env.time().since(at) > CREDIT_TIMEOUT);
        let can_seal = space.may_seal && self.outlook == Outlook::Freeing && !is_starved;
        if self.awaited_credit.is_some() && can_seal && space.pressure.slows_writers() {
            self.slowed_at.insert(pg, env.time());
            return self.wait(env, write);
        }
        let chunk = ChunkId { layer: write.head.layer, ..write.chunk };
        let added = store.added_blocks(chunk, range) as u32;
        if added > 0 {
            let k = scheme.data_shards() as u64;
            let sealed = sealed_bytes(store, scheme, pg, admitted);
            let decide = |(limit, device): (PgLimit, DeviceId)| {
                (limit.admit(sealed, u64::from(added) * BLOCK / k, u64::from(CHUNK_SIZE) / k), device)
            };
            let mut decision = space.limits[0].map(decide);
            if matches!(decision, Some((Admission::Full, _))) && write.spare && store.has_chunk_of(write.chunk.vtree) {
                decision = space.limits[1].map(decide);
            }
            match decision {
                Some((Admission::Full, device)) if !store.has_blocks(chunk, range) => return Verdict::Full(device),
                // Only a seal shows whether an overwrite of compressed blocks grows. Until then the write borrows from
                // the first half of the working space, so that growing data leaves the other half for sealing.
                Some((Admission::Full, device)) if space.pressure.slows_writers() => {
                    let may_fit_later = self.defers_refusal(env.time(), pg);
                    return if may_fit_later {
                        self.wait_for_seals(env, pg, write, range)
                    } else {
                        Verdict::Full(device)
                    };
                }
                Some((Admission::Admit | Admission::Full, _)) => {}
                Some((Admission::Wait, _)) | None => return self.wait(env, write),
            }
        }
        if !self.credit.try_spend(range.count().into(), space.pressure, can_seal) {
            return self.wait_for_seals(env, pg, write, range);
        }
        Verdict::Admit(added)
    }

    /// Returns whether a write that a replica had no space for should be repeated, because seals will free some, or
    /// would with more holders.
    pub(crate) fn defers_refusal(&mut self, now: Time, pg: PgId) -> bool {
        let Some(space) = self.pgs.get(&pg).filter(|space| space.holders.is_short) else { return false };
        let defers = !space.may_seal || self.is_sealing() || self.reports.values().any(|report| report.is_sealing);
        self.slowed_at.extend(defers.then_some((pg, now)));
        defers
    }

    pub(crate) fn on_sealed(&mut self, now: Time, local_blocks: u32) {
        self.credit.earn(local_blocks, self.pressure);
        self.sealed_at = Some(now);
        self.starved_at = None;
        self.is_retry_due |= self.awaited_credit.is_some_and(|blocks| self.credit.blocks() >= blocks.into());
    }

    /// Returns whether the writes that wait should be submitted again, oldest first.
    pub(crate) fn take_retry(&mut self) -> bool {
        let retries = std::mem::take(&mut self.is_retry_due) && std::mem::take(&mut self.has_waiters);
        self.awaited_credit.take_if(|_| retries);
        retries
    }

    pub(crate) fn of_pg(&self, pg: PgId) -> Option<&PgSpace> {
        self.pgs.get(&pg)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (PgId, &PgSpace)> {
        self.pgs.iter().map(|(pg, space)| (*pg, space))
    }

    /// Returns whether a holder of any PG whose primary is here has less than its working space.
    pub(crate) const fn is_short(&self) -> bool {
        self.is_short
    }

    /// Returns how short the fullest such holder is: 0 with its whole working space free, and 1 with half or less.
    pub(crate) fn shortage(&self) -> Option<f64> {
        let least_free = self.pgs.values().map(|space| space.least_free).reduce(f64::min);
        least_free.filter(|_| self.is_short).map(|free| (2.0 * (1.0 - free)).clamp(0.0, 1.0))
    }

    pub(crate) const fn fingerprint(&self) -> [u64; 4] {
        self.fingerprint
    }

    fn is_sealing(&self) -> bool {
        self.is_short && (self.outlook != Outlook::NothingToSeal || self.sealed_at.is_some())
    }

    fn report_of(&self, holder: &Holder) -> Option<&SpaceReport> {
        self.reports.get(&holder.member?)
    }

    /// Makes a write wait, and later ones behind it.
    fn wait_for_seals(&mut self, env: &Env, pg: PgId, write: &ClientWrite<Payload>, range: BlockRange) -> Verdict {
        self.awaited_credit = Some(range.count());
        self.starved_at.get_or_insert(env.time());
        self.slowed_at.insert(pg, env.time());
        self.wait(env, write)
    }

    fn wait(&mut self, env: &Env, write: &ClientWrite<Payload>) -> Verdict {
        if write.request > self.newest_waiter {
            self.newest_waiter = write.request;
            env.counters.erasure.write_waits.fetch_add(1, Relaxed);
        }
        self.has_waiters = true;
        Verdict::Wait
    }

    /// Returns a report for each replica of the PGs held here, and for each holder of those whose primary is here.
    /// Also returns the sizes of the PGs held here, sorted.
    fn make_reports(&mut self, cx: &SpaceContext<'_>) -> (HashMap<DeviceId, SpaceReport>, Vec<PgSize>) {
        let store = cx.store;
        let own = cx.env.own.device;
        let configs = cx.pgs.replicas().filter_map(|replica| replica.config.as_deref());
        let mut held: Vec<&PgConfig> = configs.filter(|config| config.position_of(own).is_some()).collect();
        held.sort_unstable_by_key(|config| config.pg);
        if self.damaged.0 != store.damage_revision() {
            let damaged = cx.pgs.ids().copied().filter(|pg| !store.damaged_chunks(shard_pg(*pg)).is_empty());
            self.damaged = (store.damage_revision(), damaged.collect());
        }
        let sizes: Vec<_> = held.iter().map(|it| PgSize { pg: it.pg, bytes: self.size_of(cx, it) }).collect();
        let all_sealed = sizes.iter().map(|size| size.bytes).fold(0, u64::saturating_add);
        let mut reports = HashMap::<DeviceId, SpaceReport>::new();
        for (config, &size) in held.iter().zip(&sizes) {
            // Any replica may be the next primary, and needs a limit at once.
            config.in_sync.iter().for_each(|member| _ = reports.entry(member.device).or_default());
            let Some(primary) = config.primary else { continue };
            let report = reports.entry(primary).or_default();
            report.counted.push(size);
            report.damaged.extend(self.damaged.1.get(&config.pg));
            if primary == own {
                config.replicas.iter().for_each(|holder| reports.entry(*holder).or_default().sizes.push(size));
            }
        }
        let usable = cx.resync.usable_bytes(store);
        let working_space = cx.resync.working_space(store);
        let left = left_for_each_pg(usable, cx.resync.device_spare_units(store) as u64, all_sealed, held.len());
        let pg_count = pg_count(store);
        let free = free_bytes(cx);
        for report in reports.values_mut() {
            report.pg_count = pg_count;
            report.is_sealing = self.is_sealing();
            report.free = free;
            report.working_space = working_space.bytes();
            (report.left, report.left_for_small_writes) = left;
        }
        (reports, sizes)
    }

    /// Returns a PG's sealed size as its primary has reported it, or else as this device's own data shows it.
    fn size_of(&self, cx: &SpaceContext<'_>, config: &PgConfig) -> u64 {
        let pg = config.pg;
        if config.primary == Some(cx.env.own.device) {
            return sealed_bytes(cx.store, cx.scheme, pg, cx.pending.added_blocks(pg));
        }
        let report = config.primary_member().and_then(|primary| self.reports.get(&primary));
        let reported = report.filter(|it| it.pg_count == pg_count(cx.store)).and_then(|it| size_in(&it.sizes, pg));
        let shards = || cx.store.usage(shard_pg(pg)).local_blocks * BLOCK;
        reported.unwrap_or_else(|| sealed_bytes(cx.store, cx.scheme, pg, 0).max(shards()))
    }

    /// A holder that is down, or has not reported yet, sets an estimated limit and is never the fullest.
    fn space_of(&self, cx: &SpaceContext<'_>, pg: PgId, replica: &LocalReplica) -> PgSpace {
        let has_replicas = replica.core.config().is_some_and(|it| it.in_sync.len() >= it.min_in_sync as usize);
        let has_holders = replica.core.coded_status().is_some_and(|status| !status.is_sealing_blocked);
        let mut space = PgSpace {
            limits: [None; 2],
            pressure: Pressure::NONE,
            least_free: f64::MAX,
            holders: HolderSpace::default(),
            may_seal: replica.core.is_serving() && has_replicas && has_holders,
            has_damaged_holder: false,
        };
        let sealed = sealed_bytes(cx.store, cx.scheme, pg, cx.pending.added_blocks(pg));
        for holder in holders_of(&replica.core) {
            let received = self.report_of(holder);
            space.holders.any_is_down |= received.is_none();
            let Some(report) = received.or_else(|| self.absent.get(&holder.device)?.as_ref()) else { continue };
            let free = report.free as f64 / report.working_space.max(1) as f64;
            if received.is_some() && free < space.least_free {
                let working_space = WorkingSpace::from_bytes(report.working_space);
                space.least_free = free;
                space.pressure = working_space.pressure(report.free);
                space.holders.is_short = working_space.is_short(report.free);
                space.holders.fullest_is_replica = holder.position.index() <= cx.scheme.parity_shards();
            }
            space.has_damaged_holder |= report.damaged.contains(&pg);
            #[cfg(test)]
            if self.ignores_holders && holder.device != cx.env.own.device {
                continue;
            }
            let counted = size_in(&report.counted, pg).filter(|_| report.pg_count == pg_count(cx.store));
            for (lowest, left) in space.limits.iter_mut().zip([report.left, report.left_for_small_writes]) {
                let limit = (PgLimit { limit: counted.unwrap_or(sealed).saturating_add(left), left }, holder.device);
                *lowest = Some(lowest.map_or(limit, |lowest| lowest.min(limit)));
            }
        }
        space
    }

    fn publish(&mut self, cx: &SpaceContext<'_>) {
        let mut reports = Vec::with_capacity(self.pgs.len());
        let mut fingerprint = [0; 4];
        for (pg, space) in &self.pgs {
            let serving = cx.pgs.get(pg).filter(|replica| replica.core.is_serving());
            let Some(epoch) = serving.and_then(|replica| replica.core.epoch()) else { continue };
            let usage = cx.store.usage(*pg);
            reports.push(CodedPgReport {
                index: pg.index.0,
                epoch: epoch.0,
                unsealed_blocks: usage.local_blocks,
                coded_blocks: usage.coded_blocks,
                dead_blocks: usage.dead_blocks(),
                shard_blocks: usage.stripe_widths,
                sealed_blocks: usage.sealed_width(cx.scheme),
                writers_slowed: self.slowed_at.contains_key(pg),
                sealing_blocked: space.holders.is_short && !space.may_seal,
            });
            let HolderSpace { is_short, fullest_is_replica, any_is_down } = space.holders;
            let flags = [space.may_seal, is_short, is_short && fullest_is_replica, any_is_down];
            let flags = flags.into_iter().fold(0, |all, flag| all << 13 | u64::from(flag));
            let figures = [usage.local_blocks, usage.dead_blocks(), epoch.0, flags];
            fingerprint.iter_mut().zip(figures).for_each(|(sum, figure)| *sum += figure);
        }
        reports.sort_unstable_by_key(|report| report.index);
        *cx.env.counters.erasure.pgs() = reports;
        self.fingerprint = fingerprint;
    }
}

fn sealed_bytes(store: &Store, scheme: Scheme, pg: PgId, admitted_blocks: u64) -> u64 {
    store.usage(pg).sealed_width(scheme) * BLOCK + admitted_blocks * BLOCK / scheme.data_shards() as u64
}

fn free_bytes(cx: &SpaceContext<'_>) -> u64 {
    cx.store.stats().free_bytes(cx.resync.device_spare_units(cx.store))
}

fn pg_count(store: &Store) -> u32 {
    store.pg_count().map_or(0, |count| count.pg_count)
}
