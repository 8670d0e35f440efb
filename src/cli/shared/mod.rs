//! Code shared by many commands: name lookup, the list/show/rename/delete verbs, `--watch` and `--stale`.

pub(super) mod generic_subcommands;
pub(super) mod id_to_name_lookup;
pub(super) mod watch_and_stale_flags;
