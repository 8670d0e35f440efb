//! Starts the seals of a device's primaries: of the stacks that the walk picks, and of stripes that need a repair.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    sync::atomic::Ordering::Relaxed,
    time::Duration,
};

use pflex_erasure::{BlockBitmap, LayerUsage, Pace, SealPolicy, StripeId};
use pflex_proto::{
    ids::{ChunkId, Epoch, LayerId, PgId},
    layer_tree::LayerResolution,
};

use super::{seal_rate::SealRate, seal_walk::SealWalk};
use crate::{
    checksummed_payload::Payload,
    replication::{
        Outcome, PgRejection, RequestId, Time,
        erasure::{CodedEvent, SealReason, StripeKey},
        limits::MAX_SEALS,
    },
    store::{CodedRun, LayerSums, views::Reads},
    worker::{
        context::env::Env,
        io::{
            requests::Requests,
            space::{Outlook, PoolSpace},
        },
        pg::{coding::coded_event, table::PgTable},
        scrub::{
            lost_stripes::LostStripes,
            seal_gate::{SealPermit, SealPermits},
        },
    },
};

/// How long a PG starts no seal after one has failed, because the next would fail too.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Rows in a tick that turn out to have no layer worth sealing.
const FUTILE_ROWS_PER_TICK: u32 = 64;
/// Maximum repairs that wait. Later audits and scrubs find the others again.
const MAX_REPAIRS: usize = 1024;
const REPAIR_ATTEMPTS: u32 = 20;

/// The components that starting a seal needs.
pub(crate) struct SealContext<'a> {
    pub(crate) env: &'a Env,
    pub(crate) store: &'a mut Reads,
    pub(crate) pgs: &'a mut PgTable,
    pub(crate) requests: &'a mut Requests,
    pub(crate) space: &'a PoolSpace,
    pub(crate) lost: &'a LostStripes,
    pub(crate) permits: SealPermits<'a>,
    pub(crate) policy: SealPolicy,
}

/// A reason to seal the layers that have certain stripes, whatever that gains.
#[derive(Clone, Debug)]
pub(crate) enum Repair {
    Reseal(StripeKey),
    Salvage(StripeKey),
}

/// The seals of one device.
#[derive(Debug, Default)]
pub(crate) struct Sealer {
    walk: SealWalk,
    rate: SealRate,
    stacks: VecDeque<ChunkId>,
    /// Each with the attempts that are left.
    repairs: VecDeque<(Repair, u32)>,
    /// The due layers of the last stack.
    ready: VecDeque<Seal>,
    running: BTreeMap<RequestId, Seal>,
    /// Abandoned seals that may still commit in their epoch. Until then no newer tree is reported, or a replica could
    /// merge first and keep naming a stripe that the primary deletes (E4).
    abandoned: Vec<(RequestId, PgId, Epoch)>,
    failed_at: HashMap<PgId, Time>,
    futile_rows: u32,
    has_work: bool,
}

#[derive(Debug)]
struct Seal {
    pg: PgId,
    epoch: Epoch,
    started_at: Time,
    chunk: ChunkId,
    layer: LayerId,
    reason: SealReason,
    local_blocks: u32,
    repair: Option<(Repair, u32)>,
}

impl Repair {
    const fn chunk(&self) -> ChunkId {
        match self {
            Self::Reseal(StripeKey { chunk, .. }) | Self::Salvage(StripeKey { chunk, .. }) => *chunk,
        }
    }

    fn concerns(&self, id: StripeId) -> bool {
        match self {
            Self::Reseal(stripe) | Self::Salvage(stripe) => stripe.id == id,
        }
    }
}

impl Sealer {
    pub(crate) fn new(seal_age: Duration) -> Self {
        Self { walk: SealWalk::new(seal_age), ..Self::default() }
    }

    pub(crate) fn tick(&mut self, env: &Env, pgs: &PgTable, space: &PoolSpace) {
        let now = env.time();
        self.walk.tick(now, pgs, space);
        self.rate.set_shortage(space.shortage().filter(|_| env.pacer.is_busy()));
        self.futile_rows = 0;
        self.failed_at.retain(|_, at| now.since(*at) < RETRY_DELAY);
    }

    pub(crate) const fn outlook(&self) -> Outlook {
        self.walk.outlook()
    }

    /// Returns whether the walk can continue, so that the event loop should not sleep.
    pub(crate) const fn has_work(&self) -> bool {
        self.has_work
    }

    /// Returns the oldest seal that counts as an unanswered request (L11, E4).
    pub(crate) fn oldest_request(&mut self, env: &Env) -> Option<RequestId> {
        self.abandoned.retain(|(_, pg, epoch)| env.map.pgs.get(pg).is_some_and(|config| config.epoch <= *epoch));
        self.abandoned.iter().map(|(request, ..)| *request).chain(self.running.keys().next().copied()).min()
    }

    pub(crate) fn repair(&mut self, repair: Repair) {
        if self.repairs.len() < MAX_REPAIRS {
            self.repairs.push_back((repair, REPAIR_ATTEMPTS));
        }
    }

    /// Forgets the seals that have not started, because their chunks may be in other PGs now.
    pub(crate) fn on_pg_split(&mut self) {
        self.ready.clear();
    }

    /// Starts seals as far as the limits allow, with at most one step of the walk. Runs in every loop iteration.
    pub(crate) fn advance(&mut self, cx: &mut SealContext<'_>) {
        self.has_work = false;
        if cx.env.pacer.is_paused() && !cx.space.is_short() {
            return;
        }
        let mut may_step = self.walk.has_steps();
        while self.rate.allows(cx.env.time(), self.running.len()) && self.futile_rows < FUTILE_ROWS_PER_TICK {
            if let Some(seal) = self.ready.pop_front() {
                self.start(cx, seal);
            } else if let Some(repair) = self.next_repair(cx.store) {
                // A repair restores redundancy, so it waits for no comparison.
                if !cx.permits.differs(repair.0.chunk()) {
                    self.plan(cx, repair.0.chunk(), Some(repair));
                }
            } else if let Some((chunk, epoch)) = cx.permits.next_equal(|chunk| cx.store.read_ahead(chunk)) {
                self.plan(cx, chunk, None);
                self.ready.retain(|seal| seal.epoch == epoch);
            } else if cx.permits.is_full() {
                return;
            } else if let Some(chunk) = self.stacks.pop_front_if(|chunk| cx.store.read_ahead(*chunk)) {
                self.plan(cx, chunk, None);
                self.await_permit(cx);
            } else if self.stacks.is_empty() && std::mem::take(&mut may_step) {
                let is_sealing = !self.running.is_empty() || cx.permits.is_busy();
                self.stacks = self.walk.step(cx.env.time(), cx.store, (cx.policy, cx.space), is_sealing);
            } else {
                self.stacks.iter().take(MAX_SEALS).for_each(|chunk| _ = cx.store.read_ahead(*chunk));
                self.has_work = self.stacks.is_empty() && self.walk.has_steps();
                return;
            }
        }
    }

    /// Handles a core's reply. Returns `false` if the request is no seal.
    pub(crate) fn on_reply(
        &mut self,
        env: &Env,
        space: &mut PoolSpace,
        request: RequestId,
        outcome: &Outcome<Payload>,
    ) -> bool {
        let Some(seal) = self.running.remove(&request) else { return false };
        self.walk.repeat();
        self.rate.on_end(seal.started_at, env.time());
        let Outcome::Refused(refusal) = outcome else {
            env.counters.erasure.seals.fetch_add(1, Relaxed);
            space.on_sealed(env.time(), seal.local_blocks);
            if seal.reason == SealReason::Space {
                self.walk.on_freed();
            }
            return true;
        };
        tracing::debug!(pg = %seal.pg, chunk = %seal.chunk, layer = %seal.layer, %refusal, "a seal has failed");
        env.counters.erasure.abandoned_seals.fetch_add(1, Relaxed);
        if let PgRejection::OutcomeUnknown { epoch } = refusal {
            self.abandoned.push((request, seal.pg, *epoch));
        }
        // These refusals concern only one layer, so the PG's other seals need not pause.
        if !matches!(refusal, PgRejection::Cancelled | PgRejection::Unreadable) {
            self.failed_at.insert(seal.pg, env.time());
            let retry = seal.repair.filter(|(_, attempts)| *attempts > 1 && self.repairs.len() < MAX_REPAIRS);
            self.repairs.extend(retry.map(|(repair, attempts)| (repair, attempts - 1)));
        }
        true
    }

    fn next_repair(&mut self, store: &mut Reads) -> Option<(Repair, u32)> {
        self.repairs.pop_front_if(|(repair, _)| {
            let is_delayed = store.summary(repair.chunk()).is_some_and(|stack| self.failed_at.contains_key(&stack.pg));
            !is_delayed && store.read_ahead(repair.chunk())
        })
    }

    /// Queues those layers of a stack that the policy or the repair picks.
    fn plan(&mut self, cx: &SealContext<'_>, chunk: ChunkId, repair: Option<(Repair, u32)>) {
        let Some((stack, tree)) = cx.store.summary(chunk).zip(cx.pgs.trees().get(&chunk.vtree)) else { return };
        let epoch = cx.pgs.get(&stack.pg).and_then(|replica| replica.core.epoch());
        let Some((epoch, space)) = epoch.zip(cx.space.of_pg(stack.pg)) else { return };
        let (Ok(Some(row)), Ok(layers), Ok(runs)) =
            (cx.store.stack(chunk), cx.store.sums(chunk, tree), cx.store.stripes_in_use(chunk, tree))
        else {
            return;
        };
        let is_busy = self.failed_at.contains_key(&stack.pg) || self.running.values().any(|seal| seal.chunk == chunk);
        // Merging comes first, and may free as much.
        if repair.is_none() && (is_busy || row.is_unmerged(tree)) {
            if space.holders.is_short {
                self.walk.on_tried();
            }
            self.futile_rows += 1;
            return self.walk.repeat();
        }
        let age = self.walk.age(cx.env.time(), &stack);
        // The blocks of a retired layer 0 count as those of a later layer, but they still take a whole unit.
        let base = match tree.resolve(LayerId(0)) {
            LayerResolution::Live(layer) => layer,
            LayerResolution::Unreferenced | LayerResolution::Newer => LayerId(0),
        };
        let unwritten = stack.usage().allocated_blocks.saturating_sub(stack.usage().local_blocks);
        for sums in layers {
            let runs: Vec<&CodedRun> = runs.iter().filter(|run| run.layer == sums.layer).collect();
            let mut stripes = runs.iter().map(|run| run.coded.header.id());
            let usage = usage_of(&sums, &runs, if sums.layer == base { unwritten } else { 0 });
            let pace = match &repair {
                Some((repair, _)) => stripes.any(|id| repair.concerns(id)).then_some(Pace::Paced),
                None if stripes.any(|id| cx.lost.contains(StripeKey { chunk, id })) => None,
                None => self.walk.decide(cx.policy, usage, age, space.holders),
            };
            self.ready.extend(pace.map(|pace| Seal {
                pg: stack.pg,
                epoch,
                started_at: Time(0),
                chunk,
                layer: sums.layer,
                reason: if pace == Pace::Urgent { SealReason::Space } else { SealReason::Age },
                local_blocks: usage.local_blocks,
                repair: repair.clone(),
            }));
        }
        self.futile_rows += u32::from(self.ready.is_empty());
    }

    /// Withdraws the seals that were just planned unless their chunk's replicas are known to be equal.
    fn await_permit(&mut self, cx: &mut SealContext<'_>) {
        let Some(seal) = self.ready.front() else { return };
        match cx.permits.request(cx.env, cx.store, cx.pgs, seal.pg, seal.chunk) {
            SealPermit::Granted => return,
            SealPermit::Comparing => {}
            SealPermit::Refused => self.futile_rows += 1,
        }
        if self.ready.iter().any(|seal| seal.reason == SealReason::Space) {
            self.walk.on_tried();
        }
        self.ready.clear();
        self.walk.repeat();
    }

    fn start(&mut self, cx: &mut SealContext<'_>, seal: Seal) {
        self.walk.repeat();
        if cx.pgs.get(&seal.pg).and_then(|replica| replica.core.epoch()) != Some(seal.epoch) {
            return;
        }
        if seal.reason == SealReason::Space {
            self.walk.on_tried();
        }
        let request = cx.requests.next_id();
        let Seal { chunk, layer, reason, .. } = &seal;
        let event = match &seal.repair {
            Some((Repair::Salvage(salvage), _)) => CodedEvent::Salvage(request, *layer, *salvage),
            Some((Repair::Reseal(_), _)) | None => {
                CodedEvent::Seal { request, chunk: *chunk, layer: *layer, reason: *reason }
            }
        };
        cx.pgs.push(seal.pg, coded_event(event));
        self.running.insert(request, Seal { started_at: cx.env.time(), ..seal });
    }
}

/// `unwritten` counts the blocks that the layer's local blocks allocate beside their own.
fn usage_of(sums: &LayerSums, runs: &[&CodedRun], unwritten: u32) -> LayerUsage {
    let coded_blocks: u32 = runs.iter().map(|run| run.coded.blocks.len() as u32).sum();
    let local_blocks = (BlockBitmap::from_words(sums.written).len() as u32).saturating_sub(coded_blocks);
    LayerUsage {
        local_blocks,
        allocated_blocks: if local_blocks > 0 { local_blocks + unwritten } else { 0 },
        coded_blocks,
        stripe_blocks: runs.iter().map(|run| run.coded.header.blocks().len() as u32).sum(),
        stripe_widths: runs.iter().map(|run| u32::from(run.coded.header.width())).sum(),
    }
}
