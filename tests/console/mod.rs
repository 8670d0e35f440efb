//! The console, mostly through a browser.

mod admin;
mod backups;
mod basics;
mod charts;
mod errands;
mod lists;
