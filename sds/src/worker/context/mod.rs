//! What the components share with one another, and with the rest of the process.

pub(super) mod commands;
pub(super) mod env;
pub(super) mod erasure_counters;
pub(super) mod handle;
pub(super) mod io_rates;
pub(super) mod metadata_status;
pub(super) mod page_limits;
