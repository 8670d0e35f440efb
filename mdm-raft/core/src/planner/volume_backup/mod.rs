//! The leader's decisions about volume backups: `due` starts scheduled backups, and `assign` gives jobs to workers.
//! Both are pure; `api::volume_backup` proposes their commands.

pub mod assign;
pub mod due;
