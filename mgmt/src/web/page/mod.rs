//! The console's HTML pages and their sections.

pub(super) mod attachments_section;
mod banner;
mod channels_section;
pub(super) mod charts;
pub(super) mod connect_section;
pub(super) mod contents_section;
pub(super) mod form_submission;
pub(crate) mod layout;
mod link_matrix;
pub(super) mod list_page;
pub(super) mod list_table;
pub(super) mod mappings_section;
mod menu;
pub(super) mod move_section;
pub(super) mod node_detail;
pub(super) mod object_detail;
mod offsite_sections;
pub(super) mod overview;
pub(crate) mod prose;
mod quorum_diagram;
pub(super) mod row_menu;
mod running_jobs;
pub(super) mod snapshot_lineage;
pub(super) mod snapshots_section;
pub(super) mod topology_diagram;
pub(super) mod why;
