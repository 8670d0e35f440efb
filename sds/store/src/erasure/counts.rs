//! What the index knows about the stripes of a row.

use pflex_erasure::StripeHeader;
use pflex_proto::ids::LayerId;

use super::stripes::{CodedRun, MAX_ENTRY_BYTES, Stripes};

/// The number of integers in [`StripeCounts`]. Their order is part of the saved index's format.
pub(crate) const STRIPE_FIELDS: usize = 5;

/// All zero for a row without coded blocks and shards.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct StripeCounts {
    /// The number of coded runs, or of shards.
    pub(crate) headers: u32,
    /// The coded blocks of all layers.
    pub(crate) coded_blocks: u32,
    /// All blocks of their stripes, the dead ones too, and the sum of those stripes' widths.
    pub(crate) stripe_blocks: u32,
    pub(crate) widths: u32,
    /// Whether layer 0 has coded blocks.
    pub(crate) has_base: bool,
}

impl StripeCounts {
    pub(crate) fn of(stripes: &Stripes) -> Self {
        let mut distinct: Vec<&StripeHeader> = stripes.coded.iter().map(|run| &*run.coded.header).collect();
        distinct.sort_unstable_by_key(|header| header.id());
        distinct.dedup_by_key(|header| header.id());
        Self {
            headers: (stripes.coded.len() + stripes.shards.len()) as u32,
            coded_blocks: stripes.coded.iter().map(|run| run.coded.checksums.len() as u32).sum(),
            stripe_blocks: distinct.iter().map(|header| header.blocks().len() as u32).sum(),
            widths: distinct.iter().map(|header| u32::from(header.width())).sum(),
            has_base: stripes.coded.iter().any(|run| run.layer == LayerId(0)),
        }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.headers == 0
    }

    /// Returns the most that the stripes take in the row.
    pub(crate) const fn row_bytes(&self) -> u64 {
        self.headers as u64 * MAX_ENTRY_BYTES as u64 + self.coded_blocks as u64 * 4
    }

    /// Estimates what they take in the cache.
    pub(crate) const fn cached_bytes(&self) -> usize {
        self.headers as usize * (size_of::<CodedRun>() + size_of::<StripeHeader>()) + self.coded_blocks as usize * 4
    }

    pub(crate) fn to_fields(self) -> [u64; STRIPE_FIELDS] {
        [self.headers, self.coded_blocks, self.stripe_blocks, self.widths, self.has_base.into()].map(u64::from)
    }

    /// The inverse of [`Self::to_fields`].
    pub(crate) fn from_fields(field: impl Fn(usize) -> u64) -> Self {
        let [headers, coded_blocks, stripe_blocks, widths, base] = std::array::from_fn(|at| field(at) as u32);
        Self { headers, coded_blocks, stripe_blocks, widths, has_base: base != 0 }
    }
}
