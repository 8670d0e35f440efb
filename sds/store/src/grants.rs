//! Space that a PG's replica holds in advance for writes that its primary has yet to order (safety rule S4).
//!
//! A grant is a reservation that nothing else can take. But it is no use of space: statistics count it as free, and so
//! does a reservation that must leave spare units.
//!
//! **Invariant:** a new grant keeps the total within half of the spare units, which no client write may use. So a grant
//! is never the reason why a client's write is refused.

use pflex_proto::ids::PgId;

use super::{Store, layers::slot_allocator::UNIT_BLOCKS};

/// Grants end when at most 1/n of the units are left for client writes. Their primaries then have that long to return
/// them, after which every write reserves its own space again.
const SHORT_DIVISOR: usize = 16;

/// The space that is held for one PG.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Grant {
    /// Units for new chunks.
    pub units: usize,
    /// Slots for new blocks of layers above 0.
    pub slots: usize,
}

impl Store {
    /// Makes `grant` the total that is held for a PG. Returns `false`, and changes nothing, if space is short or the
    /// device has granted too much. Not persisted.
    pub fn hold_grant(&mut self, pg: PgId, grant: Grant) -> bool {
        let before = self.space.grant_of(pg);
        self.set_grant(pg, grant);
        let fits = !self.must_recall_grants() && self.space.is_held_space_backed();
        if !fits {
            self.set_grant(pg, before);
        }
        fits
    }

    /// Releases a part of a PG's grant, for the write that follows.
    pub fn draw_grant(&mut self, pg: PgId, drawn: Grant) {
        let Grant { units, slots } = self.space.grant_of(pg);
        let left = Grant { units: units.saturating_sub(drawn.units), slots: slots.saturating_sub(drawn.slots) };
        self.set_grant(pg, left);
    }

    /// Releases all of a PG's grant.
    pub fn release_grant(&mut self, pg: PgId) {
        self.set_grant(pg, Grant::default());
    }

    /// Lists the PGs whose primaries should return their grants: all, if space is short or the spare space has shrunk.
    pub fn grants_to_recall(&self) -> impl Iterator<Item = PgId> {
        self.must_recall_grants().then(|| self.space.grants.keys().copied()).into_iter().flatten()
    }

    fn must_recall_grants(&self) -> bool {
        let units = self.space.granted + self.packed.granted.div_ceil(UNIT_BLOCKS);
        units > self.space.spare / 2 || self.is_short_of_space(SHORT_DIVISOR)
    }

    fn set_grant(&mut self, pg: PgId, grant: Grant) {
        let grants = &mut self.space.grants;
        let before = if grant == Grant::default() { grants.remove(&pg) } else { grants.insert(pg, grant) };
        let before = before.unwrap_or_default();
        self.space.granted = self.space.granted + grant.units - before.units;
        self.packed.granted = self.packed.granted + grant.slots - before.slots;
        self.update_reserved_units();
    }
}
