//! How fast a checkpoint round writes its blocks. Pure.
//!
//! A journal write queues behind earlier disk writes, so a round at full speed multiplies the latency of the writes
//! that meet it. Instead, each block that becomes durable earns a little more than one block of writeback. Every write
//! then bears about the same share, and the journal still drains.

/// Blocks in a slice while the journal has room: about a millisecond of a solid-state disk's time.
const SLICE_BLOCKS: usize = 64;
/// A smaller slice is not worth waking a thread.
const MIN_SLICE_BLOCKS: usize = 16;
/// After this many ticks, a second apart, a round finishes without credit: freed slots wait for its end.
const MAX_TICKS: u8 = 2;
/// The credit for a durable block.
const CREDIT: usize = 20;

/// How soon a round must end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Pressure {
    /// The journal has room.
    Low,
    /// The journal keeps growing.
    Rising,
    /// Other work waits for the round.
    Awaited,
    /// Client writes are about to block.
    NearlyFull,
    /// Writes are blocked, or there are none to disturb.
    Urgent,
}

impl Pressure {
    /// Returns the credit that one block of writeback costs.
    const fn cost(self) -> usize {
        match self {
            Self::Low => 16,
            Self::Rising => 8,
            Self::Awaited | Self::NearlyFull | Self::Urgent => 0,
        }
    }
}

/// The credit of one round.
pub(super) struct Pace {
    credit: usize,
    /// The ticks for which the round still needs credit.
    ticks_left: u8,
}

impl Pace {
    /// Returns the pace of a round that begins under this pressure. One that was urgent never waits.
    pub(super) fn new(pressure: Pressure) -> Self {
        Self { credit: 0, ticks_left: if pressure == Pressure::Urgent { 0 } else { MAX_TICKS } }
    }

    /// Records a durable change with this many blocks of data. One without data takes journal space too.
    pub(super) fn earn(&mut self, blocks: usize) {
        self.credit = self.credit.saturating_add(CREDIT * blocks.max(1));
    }

    pub(super) const fn tick(&mut self) {
        self.ticks_left = self.ticks_left.saturating_sub(1);
    }

    /// Returns the size of the next slice, or 0 if it must wait.
    pub(super) fn slice_blocks(&self, pressure: Pressure) -> usize {
        let most = match pressure {
            Pressure::Low | Pressure::Awaited => SLICE_BLOCKS,
            Pressure::Rising => 2 * SLICE_BLOCKS,
            Pressure::NearlyFull => 8 * SLICE_BLOCKS,
            Pressure::Urgent => 16 * SLICE_BLOCKS,
        };
        match self.credit.checked_div(pressure.cost()).filter(|_| self.ticks_left > 0) {
            None => most,
            Some(earned) if earned < MIN_SLICE_BLOCKS => 0,
            Some(earned) => earned.min(most),
        }
    }

    pub(super) fn spend(&mut self, blocks: usize, pressure: Pressure) {
        self.credit = self.credit.saturating_sub(blocks * pressure.cost());
    }
}
