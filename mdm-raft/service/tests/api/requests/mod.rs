//! Request handling: validation, overload, exactly-once execution, dry runs and pagination.

pub(super) mod bad_input;
pub(super) mod conversion;
pub(super) mod dry_run;
pub(super) mod errors;
pub(super) mod exactly_once;
pub(super) mod overload;
pub(super) mod pagination;
mod relay;
mod scale;
pub(super) mod shares;
pub(super) mod slow_commits;
