//! Code shared by many commands: name lookup, the list/show/rename/delete verbs, `--watch` and `--stale`.

pub(super) mod name_lookup;
pub(super) mod object_verbs;
pub(super) mod watch_flags;
