//! Starts a simulation's counters near 2^32. Runs with a planted bug start at 1, for which their seeds were chosen.

use pflex_proto::{
    ids::{Epoch, Sequence},
    layer_tree::Tree,
    near_wrap,
};

use crate::testing::bugs::PLANTED;

fn is_aged() -> bool {
    PLANTED.get().is_none()
}

/// Returns the value after which write sequences and operation ids begin.
pub(super) fn first() -> u64 {
    if is_aged() { near_wrap::FAST_COUNTER } else { 0 }
}

pub(super) fn highest(stored: Sequence) -> Sequence {
    stored.max(Sequence(first()))
}

/// Skips ahead only after epoch 1, which has rules of its own.
pub(super) fn next_epoch(epoch: Epoch) -> Epoch {
    epoch.next().max(Epoch(if is_aged() { near_wrap::SLOW_COUNTER } else { 0 }))
}

pub(super) fn tree() -> Tree {
    if is_aged() { near_wrap::tree() } else { Tree::new() }
}
