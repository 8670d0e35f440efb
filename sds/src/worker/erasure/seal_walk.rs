//! Walks the store's index for the chunk stacks that are worth sealing, by the policy of `pflex_erasure`.

use std::{
    cmp::Reverse,
    collections::{HashMap, VecDeque},
    ops::Bound,
    time::Duration,
};

use pflex_erasure::{HolderSpace, LayerUsage, Pace, SealPolicy, WriteAges};
use pflex_proto::ids::{ChunkId, PgId, Sequence};

use super::SEAL_AGE;
use crate::{
    replication::Time,
    store::{ChunkFilter, ChunkSummary, Store, is_shard_stack},
    worker::{
        io::space::{Outlook, PoolSpace},
        pg::table::PgTable,
    },
};

/// The stacks that one step examines, in about 0.3 ms.
const WINDOW: usize = 4096;
/// Steps in a tick while space is short; otherwise one.
const URGENT_STEPS: u32 = 16;
/// The most stacks that a step picks for space. In a longer list, ranks would be stale before their turn came.
const URGENT_STACKS: usize = 64;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// The longest pause between passes while something may become due.
const PASS_PAUSE: Duration = Duration::from_secs(1);
/// The pause if nothing will, and nothing has changed.
const IDLE_PAUSE: Duration = Duration::from_secs(60);

/// The position of the walk, and what its passes have found.
#[derive(Debug, Default)]
pub(super) struct SealWalk {
    seal_age: Duration,
    ages: HashMap<PgId, WriteAges<Sequence>>,
    sampled_at: Time,
    steps: u32,
    pass: Pass,
    outlook: Outlook,
}

#[derive(Debug, Default)]
struct Pass {
    /// The last stack that was examined.
    after: Option<ChunkId>,
    ended_at: Option<Time>,
    /// That of the pool's space when the pass began.
    fingerprint: [u64; 4],
    /// Space was short when it began.
    is_urgent: bool,
    /// The previous pass freed nothing, so this one omits no stack.
    is_thorough: bool,
    /// The previous pass's mean of the logarithm of the scores. A window of stacks that gain little is left out by it.
    least_rank: u32,
    ranks: (u64, u64),
    needs_another: bool,
    has_tried: bool,
    has_freed: bool,
}

impl SealWalk {
    pub(super) fn new(seal_age: Duration) -> Self {
        Self { seal_age, ..Self::default() }
    }

    pub(super) fn tick(&mut self, now: Time, pgs: &PgTable, space: &PoolSpace) {
        self.steps = if space.is_short() { URGENT_STEPS } else { 1 };
        if !space.is_short() {
            self.outlook = Outlook::Freeing;
        }
        if now.since(self.sampled_at) >= SAMPLE_INTERVAL {
            self.sampled_at = now;
            self.ages.retain(|pg, _| space.of_pg(*pg).is_some());
            for (pg, replica) in space.iter().filter_map(|(pg, _)| Some((pg, pgs.get(&pg)?))) {
                self.ages.entry(pg).or_default().record(replica.core.status().last, now.since(Time(0)));
            }
        }
    }

    pub(super) const fn has_steps(&self) -> bool {
        self.steps > 0
    }

    pub(super) const fn outlook(&self) -> Outlook {
        self.outlook
    }

    /// Notes that a stack may be due in the next pass, although nothing changes.
    pub(super) const fn repeat(&mut self) {
        self.pass.needs_another = true;
    }

    /// Notes that a seal for space was started, or is put off after a failure.
    pub(super) const fn on_tried(&mut self) {
        self.pass.has_tried = true;
    }

    pub(super) const fn on_freed(&mut self) {
        self.pass.has_freed = true;
        self.outlook = Outlook::Freeing;
    }

    /// Returns the due stacks of the next window, the best first. `is_sealing` tells whether seals are in flight.
    pub(super) fn step(
        &mut self,
        now: Time,
        store: &Store,
        (policy, space): (SealPolicy, &PoolSpace),
        is_sealing: bool,
    ) -> VecDeque<ChunkId> {
        if self.steps == 0 || !self.resume(now, space, is_sealing) {
            self.steps = 0;
            return VecDeque::new();
        }
        let from = self.pass.after.map_or(Bound::Unbounded, Bound::Excluded);
        let window = store.summaries((from, Bound::Unbounded), ChunkFilter::All).take(WINDOW);
        let mut urgent = Vec::new();
        let mut paced = Vec::new();
        let mut examined = 0;
        for stack in window.take_while(|stack| !is_shard_stack(stack.id)) {
            self.pass.after = Some(stack.id);
            examined += 1;
            let usage = stack.usage();
            // In the sums, padding and the single blocks of several layers look like a gain, but no seal has it.
            let unsealed = usage.allocated_blocks + usage.stripe_blocks.saturating_sub(usage.coded_blocks);
            if unsealed == 0 || (stack.upper_layer_count() > 1 && unsealed <= stack.upper_layer_count()) {
                continue;
            }
            let Some(of_pg) = space.of_pg(stack.pg).filter(|of_pg| of_pg.may_seal) else { continue };
            let age = self.age(now, &stack);
            // Even the stacks that were written just now have an order.
            let score = || policy.score(usage, age + PASS_PAUSE);
            match self.decide(policy, usage, age, of_pg.holders) {
                Some(Pace::Urgent) => urgent.push((Reverse(score()), stack.id)),
                Some(Pace::Paced) => paced.push((Reverse(score()), stack.id)),
                None => {}
            }
        }
        self.steps -= 1;
        if examined < WINDOW {
            self.pass.ended_at = Some(now);
            self.steps = 0;
        }
        self.pass.keep_best(&mut urgent);
        paced.sort_unstable();
        urgent.into_iter().chain(paced).map(|(_, id)| id).collect()
    }

    pub(super) fn age(&self, now: Time, stack: &ChunkSummary) -> Duration {
        let sampled = self.ages.get(&stack.pg).zip(stack.entry().version);
        sampled.map_or(Duration::ZERO, |(ages, version)| ages.age(version.sequence, now.since(Time(0))))
    }

    /// Applies the policy, with `seal_age_ms` as its least score.
    pub(super) fn decide(
        &mut self,
        policy: SealPolicy,
        usage: LayerUsage,
        age: Duration,
        holders: HolderSpace,
    ) -> Option<Pace> {
        if self.seal_age.is_zero() && !holders.is_short {
            return (!holders.any_is_down && policy.gain(usage) > 0).then_some(Pace::Paced);
        }
        let scale = SEAL_AGE.div_duration_f64(self.seal_age.max(Duration::from_millis(1)));
        let pace = policy.decide(usage, age.mul_f64(scale), holders);
        if pace.is_none() && !self.pass.needs_another {
            self.pass.needs_another = policy.decide(usage, Duration::MAX, holders).is_some();
        }
        pace
    }

    /// Begins the next pass if the last has ended and its pause is over. Returns whether a pass is running.
    fn resume(&mut self, now: Time, space: &PoolSpace, is_sealing: bool) -> bool {
        let Some(ended_at) = self.pass.ended_at else { return true };
        let last = &self.pass;
        let is_urgent = space.is_short();
        if is_urgent && last.is_thorough && !last.has_freed && !is_sealing {
            self.outlook = if last.has_tried { Outlook::Failing } else { Outlook::NothingToSeal };
        }
        let is_awaited = is_urgent && self.outlook != Outlook::NothingToSeal;
        let pause = if !is_awaited && !last.needs_another && last.fingerprint == space.fingerprint() {
            IDLE_PAUSE
        } else if is_urgent {
            Duration::ZERO
        } else {
            PASS_PAUSE.min(self.seal_age / 4)
        };
        if now.since(ended_at) < pause {
            return false;
        }
        self.pass = Pass {
            fingerprint: space.fingerprint(),
            is_urgent,
            is_thorough: is_urgent && last.is_urgent && !last.has_freed,
            least_rank: last.ranks.0.checked_div(last.ranks.1).unwrap_or(0) as u32,
            ..Pass::default()
        };
        true
    }
}

impl Pass {
    fn keep_best(&mut self, stacks: &mut Vec<(Reverse<Duration>, ChunkId)>) {
        let rank = |(Reverse(score), _): &(Reverse<Duration>, ChunkId)| score.as_micros().checked_ilog2().unwrap_or(0);
        self.ranks.0 += stacks.iter().map(|stack| u64::from(rank(stack))).sum::<u64>();
        self.ranks.1 += stacks.len() as u64;
        stacks.sort_unstable();
        // Once a thorough pass has freed space, the pass keeps only the best stacks again.
        if !self.is_thorough || self.has_freed {
            stacks.truncate(URGENT_STACKS);
            stacks.retain(|stack| rank(stack) >= self.least_rank);
        }
    }
}
