//! Admits new data by what it takes once it is sealed (E17). All sizes are in bytes on one holder.

use super::working_space::WorkingSpace;

/// How far a holder lets one PG's sealed size grow. The limits of its PGs add up to no more than it can take, unless
/// they have more already. Of a PG's limits, the `min` applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PgLimit {
    /// The largest sealed size.
    pub limit: u64,
    /// The part of `limit` that was unused at the PG's last report.
    pub left: u64,
}

/// What happens to a write that adds blocks to its layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// It is within the limit.
    Admit,
    /// It waits for the next limit, which divides what other PGs have not used.
    Wait,
    /// The pool is full.
    Full,
}

impl PgLimit {
    /// Returns the limit of a PG that reported `pg_sealed`, on a holder with `usable` bytes beside its spare space,
    /// whose `pg_count` PGs reported `all_sealed` together.
    pub fn new(usable: u64, working_space: WorkingSpace, all_sealed: u64, pg_count: usize, pg_sealed: u64) -> Self {
        let left = usable.saturating_sub(working_space.bytes()).saturating_sub(all_sealed) / pg_count.max(1) as u64;
        Self { limit: pg_sealed.saturating_add(left), left }
    }

    /// Decides on a write that raises the PG's sealed size by `added`. `sealed` includes the writes that were admitted
    /// since the report, and `chunk_shard` is the size of a whole chunk's shard.
    pub const fn admit(self, sealed: u64, added: u64, chunk_shard: u64) -> Admission {
        if added <= self.limit.saturating_sub(sealed) {
            Admission::Admit
        } else if self.left < chunk_shard {
            Admission::Full
        } else {
            Admission::Wait
        }
    }
}
