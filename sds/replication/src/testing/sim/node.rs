//! One device of the simulated cluster: its replicas, stores, leases, clock and active faults.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use pflex_proto::ids::{DeviceId, Epoch, Incarnation, Member, PgId};

use super::{
    mdm::member,
    pg_split::PgLayout,
    replica_moves::{Assignment, GcStage},
    rng::Rng,
    snapshots::MergePermit,
    store::{Data, PgStore},
};
use crate::{CoreConfig, Effect, Event, Leases, Pg, Time, limits::RESYNC_BACKLOG};

/// A storage device in the replication simulator, with its PG replicas and their stores.
pub(super) struct Node {
    pub(super) device: DeviceId,
    pub(super) incarnation: Incarnation,
    pub(super) up: bool,
    pub(super) pgs: BTreeMap<PgId, Pg<Data>>,
    pub(super) stores: BTreeMap<PgId, PgStore>,
    pub(super) leases: Leases,
    /// When each PG's last simulated disk flush completes; flushes complete in order.
    pub(super) flush_ends: HashMap<PgId, u64>,
    pub(super) paused_until: u64,
    pub(super) slow_until: u64,
    /// The simulated device is partitioned from the MDM until this time.
    pub(super) mdm_blocked_until: u64,
    /// The peers that the simulated device believes it is connected to.
    pub(super) connected: Vec<Member>,
    /// This incarnation's knowledge of PG placement; `stale_replicas` has the replicas being garbage collected.
    pub(super) assignments: BTreeMap<PgId, Assignment>,
    pub(super) stale_replicas: BTreeMap<PgId, GcStage>,
    /// Fully deleted replicas, each with the PG epoch in which it was unassigned from this device.
    pub(super) dropped_in: BTreeMap<PgId, Epoch>,
    /// The device has performed the PG split. Persistent across crashes.
    pub(super) is_split: bool,
    /// PGs whose replica was reverted to an older disk image, with the epoch. Checks ignore it until a later epoch.
    pub(super) rolled_back_in: BTreeMap<PgId, Epoch>,
    /// The simulated device's next store change fails for lack of space.
    pub(super) full: bool,
    /// The revision of the newest snapshot layer trees that this device has persisted; `may_merge` says by which
    /// revision it may merge layers.
    pub(super) trees: usize,
    pub(super) may_merge: Arc<MergePermit>,
    pub(super) resync_backlog: usize,
    /// When the simulated device last persisted the committed sequence numbers of its idle PGs.
    last_idle_flush: u64,
    /// The speed of the simulated device's drifting clock in parts per thousand; the clock starts at `offset`.
    rate: u64,
    offset: u64,
}

impl Node {
    pub(super) fn new(device: DeviceId, rng: &mut Rng) -> Self {
        // Any two simulated clocks run within 10 % of one another, which is the drift that read leases allow for.
        let rate = rng.between(955, 1045);
        let offset = rng.below(1 << 40);
        let mut node = Self {
            device,
            incarnation: Incarnation(0),
            up: false,
            pgs: BTreeMap::new(),
            stores: BTreeMap::new(),
            leases: Leases::new(member(device, Incarnation(0)), Time(0)),
            flush_ends: HashMap::new(),
            paused_until: 0,
            slow_until: 0,
            mdm_blocked_until: 0,
            connected: Vec::new(),
            assignments: BTreeMap::new(),
            stale_replicas: BTreeMap::new(),
            dropped_in: BTreeMap::new(),
            is_split: false,
            rolled_back_in: BTreeMap::new(),
            full: false,
            trees: 0,
            may_merge: Arc::default(),
            resync_backlog: RESYNC_BACKLOG,
            last_idle_flush: 0,
            rate,
            offset,
        };
        node.incarnation = Incarnation(0);
        node
    }

    pub(super) fn member(&self) -> Member {
        member(self.device, self.incarnation)
    }

    /// Returns whether this device still has the data that it had as a member of `config`. A primary with a stale
    /// configuration may not know that the replica has since been deleted, and perhaps recreated.
    pub(super) fn counts_in(&self, config: &CoreConfig, layout: PgLayout) -> bool {
        self.store_of(config.pg, layout).is_some_and(|store| store.row)
            && self.dropped_in.get(&config.pg).is_none_or(|lost| *lost <= config.epoch)
            && self.rolled_back_in.get(&config.pg).is_none_or(|lost| *lost < config.epoch)
    }

    pub(super) fn clock(&self, now: u64) -> Time {
        Time(self.offset + now / 1000 * self.rate)
    }

    /// Restarts the simulated device as a new incarnation, from its disk's contents (safety rule S2).
    pub(super) fn open(&mut self, now: u64) {
        self.incarnation = self.incarnation.next();
        self.up = true;
        self.full = false;
        self.may_merge = Arc::default();
        self.paused_until = 0;
        self.slow_until = 0;
        self.flush_ends.clear();
        self.connected.clear();
        self.assignments.clear();
        // Data without a persisted PG configuration is a partly deleted replica.
        let partial = self.stores.iter().filter(|(_, store)| store.is_partly_deleted());
        self.stale_replicas = partial.map(|(pg, _)| (*pg, GcStage::DeletingChunks)).collect();
        self.leases = Leases::new(self.member(), self.clock(now));
        let own = self.member();
        self.pgs = self
            .stores
            .iter()
            .map(|(id, store)| (*id, Pg::new(*id, own, store.applied.recovered(), &self.leases)))
            .collect();
    }

    /// Persists the watermarks of idle PGs once a second, as the real store does.
    pub(super) fn flush_if_idle(&mut self, now: u64) {
        const EVERY_NS: u64 = 1_000_000_000;
        if now / EVERY_NS != self.last_idle_flush / EVERY_NS {
            self.last_idle_flush = now;
            self.stores.values_mut().for_each(PgStore::flush_if_idle);
        }
    }

    pub(super) fn crash(&mut self, rng: &mut Rng) {
        self.up = false;
        self.pgs.clear();
        for store in self.stores.values_mut() {
            store.crash(rng);
        }
    }

    pub(super) fn handle(&mut self, now: u64, pg: PgId, mut event: Event<Data>) -> Vec<Effect<Data>> {
        let mut out = Vec::new();
        let clock = self.clock(now);
        if let Event::Config { config, .. } = &event {
            // An in-sync device has registered in this incarnation, so its earlier incarnations are dead.
            for member in &config.in_sync {
                self.leases.mark_dead(member.device, Incarnation(member.incarnation.0.saturating_sub(1)));
            }
        }
        if let Some(pg) = self.pgs.get_mut(&pg) {
            pg.base.resync_backlog = self.resync_backlog;
            pg.sabotage(&mut event);
            pg.handle(clock, &self.leases, event, &mut out);
        }
        out
    }

    /// Returns whether this device would serve a read of the PG, to check that at most one primary does (invariant I3).
    pub(super) fn may_read(&self, now: u64, pg: PgId) -> bool {
        self.up && self.pgs.get(&pg).is_some_and(|pg| pg.may_read(self.clock(now), &self.leases))
    }

    pub(super) fn disk_delay(&self, now: u64, rng: &mut Rng) -> u64 {
        if now < self.slow_until { rng.between(50_000_000, 900_000_000) } else { rng.between(50_000, 3_000_000) }
    }
}
