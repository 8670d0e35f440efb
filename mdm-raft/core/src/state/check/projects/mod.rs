//! The invariants of projects (I11, I12), computed from the rows alone.
//!
//! They compare the state with the one before the command, because what release 0.6.0 has stored may break them: it
//! may stay, but nothing may add to it.

mod charges;
mod links;
mod shares;

use crate::{
    command::{Body, Command},
    state::{Tracked, feature, rows::Row},
};

/// The state before or after the current command.
#[derive(Clone, Copy)]
enum Side {
    Before,
    After,
}

/// What has changed the state.
#[derive(Clone, Copy)]
struct Cause<'a> {
    /// The project that the command is confined to; empty if none.
    project: &'a str,
    /// `None` for a restore.
    body: Option<&'a Body>,
    /// The servers have reported what existed before a restore.
    is_recovery: bool,
}

impl feature::Invariants {
    /// Checks the changes of a command, or without one those of a restore.
    pub(in crate::state) fn check_projects(&self, command: Option<&Command>) -> Result<(), String> {
        #[cfg(feature = "planted-bugs")]
        if crate::planted_bugs::trusts_projects() {
            return Ok(());
        }
        if self.projects.is_empty() || !self.has_content_checks() {
            return Ok(());
        }
        let body = command.and_then(|command| command.body.as_ref());
        let is_report = matches!(body, Some(Body::ReportCatalog(_) | Body::ReportGroups(_) | Body::EndRecovery(_)));
        let is_recovery = is_report || self.reported_trees.changes().next().is_some();
        let cause = Cause { project: command.map_or("", |command| &command.project), body, is_recovery };
        links::check(self, cause)?;
        charges::check(self, cause)?;
        shares::check(self, cause)
    }
}

impl Side {
    fn row<R: Row>(self, table: &Tracked<R>, key: R::Key) -> Option<&R> {
        match self {
            Self::Before => table.get_before(key),
            Self::After => table.get(key),
        }
    }

    fn rows<R: Row>(self, table: &Tracked<R>) -> impl Iterator<Item = &R> {
        let removed = table.touched().filter(|key| !table.contains(*key));
        table.keys().chain(removed).filter_map(move |key| self.row(table, key))
    }
}

/// Returns the rows that the current command has added.
fn added<R: Row>(table: &Tracked<R>) -> impl Iterator<Item = &R> {
    table.changes().filter(|(_, before, _)| before.is_none()).filter_map(|(.., now)| now)
}
