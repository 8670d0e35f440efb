//! Code shared by many commands: name lookup, the list/show/rename/delete verbs, `-l`, `--watch` and `--stale`.

pub(super) mod generic_subcommands;
pub(super) mod id_to_name_lookup;
pub(super) mod label_selector;
pub(super) mod transfer_fields;
pub(super) mod wait_for_transfer;
pub(super) mod watch_and_stale_flags;
