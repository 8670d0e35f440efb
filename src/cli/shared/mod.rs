//! Code shared by many commands: name lookup, the list/show/rename/delete verbs, `-l`, `--watch` and `--stale`.

pub(super) mod console;
pub(super) mod existing;
pub(super) mod label_selector;
pub(super) mod lookup;
pub(super) mod transfer_fields;
pub(super) mod transfer_wait;
pub(super) mod verbs;
pub(super) mod view;
