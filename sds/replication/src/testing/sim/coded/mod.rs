//! Simulations of coded pools, with the real codec on blocks of 8 bytes.
//!
//! `driver` executes the coded effects, `shards` is a holder's store, `faults` disturbs holders, and `oracle` checks
//! the shards after every event. Random runs add all that to the faults, snapshots, moves and splits of replicated
//! pools. `scenarios` forces what they reach only by chance. Without a [`CodedPool`] no hook draws a random number or
//! schedules an event, so the seeds of replicated pools run as they always did.

mod driver;
mod faults;
mod oracle;
mod scenarios;
mod script;
mod shards;

use std::collections::{BTreeMap, BTreeSet};

use pflex_checksum::testing::ShortChecksums;
use pflex_erasure::Scheme;
use pflex_proto::ids::{ChunkId, DeviceId, Epoch, LayerId, PgId};
use pflex_proto::layer_tree::Tree;

use super::{
    Totals, assert_detects, over_seeds,
    replica_moves::Rebalancer,
    rng::Rng,
    run_in,
    store::Data,
    world::{MS, SimEvent, World},
};
use crate::{Outcome, RequestId, erasure::StripeKey, limits::AUDIT_PAGE_STACKS, testing::bugs::Bug};
use shards::ShardStore;

/// The number of random seeds simulated by default: about 7 s.
const SEEDS: u64 = 24;

/// The state of a simulated coded pool beside its replicas, with a random generator of its own.
pub(super) struct CodedPool {
    rng: Rng,
    scheme: Scheme,
    holders: BTreeMap<DeviceId, ShardStore>,
    /// The shard stacks in one page of an audit.
    page_stacks: usize,
    /// The writes and seals that keep their device from reporting newer trees (L11, E4).
    open: BTreeMap<(DeviceId, RequestId), OpenRequest>,
    /// The seals and other requests that no client made, with their outcomes once they have one.
    own_requests: BTreeMap<RequestId, Option<Outcome<Data>>>,
    /// The shards that a fault destroyed. A complete holder may lack them until an audit notices.
    destroyed: BTreeSet<(DeviceId, StripeKey)>,
    /// The holders whose next registration tells the MDM that they are empty.
    resetting: BTreeSet<DeviceId>,
    /// The chunk stacks whose rows or shards have changed since the oracle last ran, and the MDM's epochs then.
    changed: BTreeSet<ChunkId>,
    checked_epochs: u64,
    /// A scenario has destroyed data on purpose.
    expects_loss: bool,
    /// Checksums collide all the time, so no holder returns wrong data.
    has_short_checksums: bool,
    /// The next stripe gets a wrong Q, with a digest that matches it.
    spoils_parity: bool,
    /// What the primaries have reported, for a scenario to act on.
    inconsistent: Vec<StripeKey>,
    salvages: Vec<StripeKey>,
    /// How many more permits audits and rebuilds get.
    permits: u64,
    /// Resyncs get no permits.
    pub(super) pauses_resyncs: bool,
    /// A device that does not get round to merging.
    pub(super) never_merges: Option<DeviceId>,
    /// A chunk stack whose row the audit cannot read.
    damaged_row: Option<ChunkId>,
    /// Crashes these devices when that many more events have been handled.
    crash_in: Option<(u64, Vec<DeviceId>)>,
    /// How many layers were sealed, and how many shards were rebuilt.
    counts: (u64, u64),
}

struct OpenRequest {
    pg: PgId,
    epoch: Epoch,
    /// The revision of the trees that it was made under.
    trees: usize,
    /// A seal of this chunk stack that is not ordered yet, which the driver need not wait for.
    unordered_seal: Option<ChunkId>,
    /// It may still be on its way to a replica, until its epoch ends.
    is_abandoned: bool,
}

impl World {
    /// Creates a coded pool whose volume has layer 1 as its head.
    fn coded(seed: u64, writeback: bool, scheme: Scheme, pgs: u32) -> Self {
        let mut world = Self::with_scheme(seed, writeback, scheme, pgs);
        let mut tree = Tree::new();
        let head = tree.add_layer(LayerId(0)).expect("a new tree has room");
        world.add_volume(seed, tree, head);
        world.coded = Some(CodedPool {
            rng: Rng::new(seed ^ 0xc0_ded5),
            scheme,
            holders: world.nodes.keys().map(|device| (*device, ShardStore::default())).collect(),
            page_stacks: if seed.is_multiple_of(3) { AUDIT_PAGE_STACKS } else { 1 },
            open: BTreeMap::new(),
            own_requests: BTreeMap::new(),
            destroyed: BTreeSet::new(),
            resetting: BTreeSet::new(),
            changed: BTreeSet::new(),
            checked_epochs: 0,
            expects_loss: false,
            has_short_checksums: false,
            spoils_parity: false,
            inconsistent: Vec::new(),
            salvages: Vec::new(),
            permits: u64::MAX,
            pauses_resyncs: false,
            never_merges: None,
            damaged_row: None,
            crash_in: None,
            counts: (0, 0),
        });
        world
    }

    fn pool(&self) -> &CodedPool {
        self.coded.as_ref().expect("a world with a coded pool")
    }

    fn pool_mut(&mut self) -> &mut CodedPool {
        self.coded.as_mut().expect("a world with a coded pool")
    }

    fn holder_mut(&mut self, device: DeviceId) -> &mut ShardStore {
        self.pool_mut().holders.get_mut(&device).expect("known node")
    }
}

/// Runs one seed with snapshots and faults. The seed also chooses the scheme, writeback, the minimum of in-sync
/// replicas, replica moves and a PG split. Returns the number of layers sealed and of shards rebuilt.
fn run(seed: u64) -> Result<(u64, u64), String> {
    let scheme = Scheme::ALL[(seed + 4) as usize % Scheme::ALL.len()];
    let mut world = World::coded(seed, seed.is_multiple_of(4), scheme, 2);
    world.pool_mut().has_short_checksums = seed % 5 < 2;
    let _short = world.pool().has_short_checksums.then(ShortChecksums::begin);
    // Under all faults at once few seals succeed, so some seeds have fewer.
    world.no_faults = seed % 4 == 3;
    if seed % 8 != 7 {
        world.after(MS, SimEvent::Volumes);
    }
    if seed % 3 == 1 {
        world.mdm.set_min_in_sync(scheme.parity_shards() as u32);
    }
    if seed % 7 >= 4 {
        world.rebalancer = Some(Rebalancer::new(seed));
    }
    if seed % 7 == 3 || seed % 7 == 6 {
        // Media errors in layers do not follow a chunk into its new PG.
        world.decays = false;
        let when = world.pool_mut().rng.between(1_000, 20_000) * MS;
        world.after(when, SimEvent::PgSplit);
    }
    let mut world = run_in(world, seed)?;
    world.scrub_shards()?;
    Ok(world.pool().counts)
}

#[test]
fn no_seed_breaks_a_rule_of_a_coded_pool() {
    let Totals { runs, counters: (sealed, rebuilt), is_default } = over_seeds(SEEDS, run);
    assert!(
        !is_default || (sealed > runs * 10 && rebuilt > runs * 4),
        "{sealed} sealed, {rebuilt} rebuilt in {runs} runs"
    );
}

#[test]
fn coded_runs_are_deterministic() {
    assert_eq!(run(1), run(1));
}

#[test]
fn random_runs_notice_planted_bugs() {
    for bug in [
        Bug::OrderBeforeShardsAreDurable,
        Bug::SealOverWrites,
        Bug::IgnoreLocations,
        Bug::DeleteBeforeWatermark,
        Bug::SkipCompleteHolder,
        Bug::SilenceIsLoss,
    ] {
        assert_detects(bug, 1, SEEDS, run);
    }
}
