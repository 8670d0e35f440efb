//! The lost stripes of the PGs whose primary is this device. Their chunks are reported as unreadable.

use std::collections::BTreeMap;

use pflex_proto::ids::{ChunkId, PgId};

use crate::{replication::erasure::StripeKey, store::PoolPgCount};

/// Tracking more would not change the alarm.
const MAX_STRIPES: usize = 4096;

/// A stripe stays until it leaves its row, is rebuilt, or passes a scrub.
#[derive(Debug, Default)]
pub(crate) struct LostStripes(BTreeMap<StripeKey, Loss>);

#[derive(Clone, Copy, Debug)]
struct Loss {
    pg: PgId,
    /// It was reported since its PG's scrub began.
    is_confirmed: bool,
}

impl LostStripes {
    /// Returns whether the stripe was added.
    pub(crate) fn insert(&mut self, pg: PgId, stripe: StripeKey) -> bool {
        let fits = self.0.len() < MAX_STRIPES || self.0.contains_key(&stripe);
        fits && self.0.insert(stripe, Loss { pg, is_confirmed: true }).is_none()
    }

    pub(crate) fn remove(&mut self, stripe: StripeKey) {
        self.0.remove(&stripe);
    }

    pub(crate) fn contains(&self, stripe: StripeKey) -> bool {
        self.0.contains_key(&stripe)
    }

    /// Iterates in order over the chunk of each stripe.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = ChunkId> {
        self.0.keys().map(|stripe| stripe.chunk)
    }

    pub(crate) fn retain(&mut self, keep: impl Fn(PgId, ChunkId) -> bool) {
        self.0.retain(|stripe, loss| keep(loss.pg, stripe.chunk));
    }

    pub(crate) fn begin_scrub(&mut self, pg: PgId) {
        self.0.values_mut().filter(|loss| loss.pg == pg).for_each(|loss| loss.is_confirmed = false);
    }

    /// Forgets the stripes that a scrub of all shards has not reported again: the errors have passed.
    pub(crate) fn end_scrub(&mut self, pg: PgId) {
        self.0.retain(|_, loss| loss.pg != pg || loss.is_confirmed);
    }

    pub(crate) fn on_pg_split(&mut self, into: PoolPgCount) {
        for (stripe, loss) in &mut self.0 {
            *loss = Loss { pg: into.pg_of(loss.pg, stripe.chunk), is_confirmed: true };
        }
    }
}
