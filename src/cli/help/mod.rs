//! Shell completion, manual pages and usage errors.

pub(super) mod completion_script;
pub(super) mod man_pages;
pub(super) mod name_completion;
pub(super) mod usage_errors;
