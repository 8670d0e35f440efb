//! The command line, and the local clusters of `pflex up`.

mod contexts;
mod local_cluster;
mod missing_data;
mod monitoring;
mod names;
mod old_directories;
mod support_bundle;
mod traces;
mod usage;
