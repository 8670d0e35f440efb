//! The lost stripes of the PGs whose primary is this device. Their chunks are reported as unreadable.

use std::collections::BTreeMap;

use pflex_erasure::StripeId;
use pflex_proto::ids::{ChunkId, PgId, VtreeId};

use crate::{replication::erasure::StripeKey, store::PoolPgCount};

/// Beyond this, only the first stripe of each tree is tracked, so that the alarm still names every volume.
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
        let fits = self.0.len() < MAX_STRIPES || self.0.contains_key(&stripe) || !self.has_tree(stripe.chunk.vtree);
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

    /// A stripe that the running scrub may still clear does not count.
    fn has_tree(&self, vtree: VtreeId) -> bool {
        let first = StripeKey { chunk: ChunkId { vtree, ..ChunkId::default() }, id: StripeId { epoch: 0, counter: 0 } };
        self.0.range(first..).take_while(|(stripe, _)| stripe.chunk.vtree == vtree).any(|(_, loss)| loss.is_confirmed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_volume_with_many_lost_stripes_hides_no_other() {
        let mut lost = LostStripes::default();
        let pg = PgId::default();
        let stripe = |tree, counter| StripeKey {
            chunk: ChunkId { vtree: VtreeId(tree), ..ChunkId::default() },
            id: StripeId { epoch: 1, counter },
        };
        assert!((0..MAX_STRIPES as u64).all(|counter| lost.insert(pg, stripe(2, counter))));
        assert!(!lost.insert(pg, stripe(2, u64::MAX)));
        for tree in [3, 1] {
            assert_eq!([1, 2].map(|counter| lost.insert(pg, stripe(tree, counter))), [true, false]);
        }
        lost.begin_scrub(pg);
        lost.insert(pg, stripe(3, 2));
        lost.end_scrub(pg);
        assert_eq!(Vec::from_iter(lost.chunks()), [stripe(3, 2).chunk]);
    }
}
