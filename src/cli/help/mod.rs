//! Aliases, the overview of commands, shell completion, manual pages, usage errors and the version.

pub(super) mod aliases;
pub(super) mod completion_script;
pub(super) mod man_pages;
pub(super) mod name_completion;
pub(super) mod overview;
mod suggestions;
pub(super) mod usage_errors;
pub(super) mod version;
