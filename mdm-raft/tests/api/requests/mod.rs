//! Request handling: validation, overload, exactly-once execution, dry runs and pagination.

pub(super) mod bad_input;
pub(super) mod dry_run;
pub(super) mod exactly_once;
pub(super) mod leader_change_and_errors;
pub(super) mod overload;
pub(super) mod pagination;
