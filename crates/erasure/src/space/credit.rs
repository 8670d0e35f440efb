//! Ties the speed of writers to that of sealing, more tightly as space runs out. Integers keep simulations exact.

/// Pressure and credit count in these parts of 1.
const ONE: u64 = 1 << 16;
/// The largest balance: four whole chunks, so that every write can be paid, and a burst stays small.
const MAX_BLOCKS: u64 = 1024;

/// p, from 0 to 1: how close a holder is to its seal reserve.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pressure(u64);

/// The blocks that a primary's device may still write under pressure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Credit(u64);

impl Pressure {
    /// Writers need no credit.
    pub const NONE: Self = Self(0);
    /// Seals earn no credit.
    pub const FULL: Self = Self(ONE);

    /// Whether p is above 0.
    pub const fn slows_writers(self) -> bool {
        self.0 > 0
    }

    /// p, for metrics.
    pub fn as_f64(self) -> f64 {
        self.0 as f64 / ONE as f64
    }

    /// Rounds up, and is at most 1.
    pub(super) fn from_ratio(part: u64, whole: u64) -> Self {
        Self((u128::from(part) * u128::from(ONE)).div_ceil(whole.max(1).into()).min(ONE.into()) as u64)
    }
}

impl Credit {
    /// Adds (1 - p) / p blocks for each local block that was sealed, while p is above 0.
    pub fn earn(&mut self, sealed_blocks: u32, pressure: Pressure) {
        if pressure.slows_writers() {
            let earned = u64::from(sealed_blocks) * (ONE - pressure.0) * ONE / pressure.0;
            self.0 = self.0.saturating_add(earned).min(MAX_BLOCKS * ONE);
        }
    }

    /// Returns whether a write that needs space for `blocks` may go ahead, and charges it if so. It is free without
    /// pressure, and if nothing can be sealed, because then it would wait for ever.
    #[must_use]
    pub fn try_spend(&mut self, blocks: u32, pressure: Pressure, can_seal: bool) -> bool {
        if !pressure.slows_writers() || !can_seal {
            return true;
        }
        let Some(left) = self.0.checked_sub(u64::from(blocks) * ONE) else { return false };
        self.0 = left;
        true
    }

    /// The balance in whole blocks.
    pub const fn blocks(self) -> u64 {
        self.0 / ONE
    }
}
