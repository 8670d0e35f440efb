//! Commands of erasure-coded pools: their settings in `pool`, and the changes of their holders in `holders`.

mod holders;
pub(super) mod pool;
