//! Runs operations of `pflex_admin` and shows their progress, for those that `cli`, `setup` and `local` share.

pub(crate) mod change;
pub(crate) mod drain;
pub(crate) mod members;
pub(crate) mod pool;
pub(crate) mod rebuild_progress;
