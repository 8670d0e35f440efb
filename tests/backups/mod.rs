//! Backups of real clusters to a real S3 server, through the command line.

mod bad_input;
mod commands;
pub(crate) mod helpers;
mod interrupted_jobs;
mod ransomware;
mod restores;
mod round_trip;
mod schedules;

use crate::kit::volume_model;
