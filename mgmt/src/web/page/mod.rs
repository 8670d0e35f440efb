//! The console's HTML pages and their sections.

pub(super) mod attachments_section;
pub(super) mod charts;
pub(super) mod contents_section;
pub(super) mod form_submission;
pub(crate) mod layout;
pub(super) mod list_page;
pub(super) mod mappings_section;
mod menu;
pub(super) mod object_detail;
pub(super) mod overview;
pub(crate) mod prose;
mod quorum_diagram;
mod running_jobs;
pub(super) mod snapshots_section;
pub(super) mod topology_diagram;
pub(super) mod why;
