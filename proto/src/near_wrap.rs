//! Where simulations start their counters, so that a short run shows whether one is narrowed to 32 bits somewhere.

use crate::layer_tree::{MAX_RUNS, Tree};

/// For epochs and incarnations, which a run raises a few times.
pub const SLOW_COUNTER: u64 = (1 << 32) - 2;
/// For write sequences, operation ids and the numbers of the journal.
pub const FAST_COUNTER: u64 = (1 << 32) - 8;

/// Returns a new tree whose layers above 0 get some of the last numbers. It has room for 256 clones.
pub fn tree() -> Tree {
    let mut tree = Tree::new();
    tree.skip_runs(MAX_RUNS - 257);
    tree
}
