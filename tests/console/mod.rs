//! The console, mostly through a browser.

mod admin;
pub(crate) mod backups;
mod basics;
mod charts;
mod errands;
mod lists;
