//! The collections of objects that the HTTP API reads: the console's lists, and the snapshots.

use pflex_admin::mdm_read;
use pflex_common::mdm::MdmError;
use pflex_proto::pb::{ListRequest, SnapshotsRequest, Volume};
use serde_json::Value;

use super::{
    App,
    lists::{
        List,
        columns::{Column, rows},
        table::{Cell, Integer, Table},
    },
};
use crate::login::Viewer;

/// A collection of the HTTP API. Snapshots have no list page, because each volume's page shows its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Collection {
    List(List),
    Snapshots,
}

impl Collection {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        List::ALL.into_iter().map(Self::List).chain([Self::Snapshots])
    }

    /// Returns the collection at `/api/v1/{segment}`.
    pub(super) fn find(segment: &str) -> Option<Self> {
        Self::all().find(|collection| collection.segment() == segment)
    }

    pub(super) fn segment(self) -> &'static str {
        match self {
            Self::List(list) => list.path().trim_start_matches('/'),
            Self::Snapshots => "snapshots",
        }
    }

    /// Returns what one of the collection's objects is called, like `placement group`.
    pub(super) fn singular(self) -> String {
        match self {
            Self::List(List::Members) => "cluster member".to_owned(),
            Self::List(list) => list.title().trim_end_matches('s').to_lowercase(),
            Self::Snapshots => "snapshot".to_owned(),
        }
    }

    pub(super) fn columns(self) -> &'static [Column] {
        match self {
            Self::List(list) => list.columns(),
            Self::Snapshots => SNAPSHOT_COLUMNS,
        }
    }

    /// Whether a single object can be read by its name.
    pub(super) fn has_names(self) -> bool {
        match self {
            Self::List(list) => {
                list.noun().is_some()
                    || matches!(list, List::Users | List::Keys | List::DOMAINS | List::FAULT_SETS | List::SETTINGS)
                    || matches!(list, List::PROJECTS | List::BACKUPS | List::BACKUP_JOBS)
            }
            Self::Snapshots => true,
        }
    }

    /// Fetches one object as its row in the list.
    pub(super) async fn object(self, app: &App, viewer: &Viewer, name: &str) -> Result<Option<Value>, MdmError> {
        let table = match self {
            Self::List(list) => {
                let mut table = list.table(app, viewer, name).await?;
                // Only lists with detail pages select by name themselves.
                if list.noun().is_none() {
                    table.rows.retain(|row| row.first().is_some_and(|cell| cell.text() == name));
                }
                table
            }
            Self::Snapshots => {
                let request = ListRequest { stale: false, name: name.to_owned(), brief: false };
                let volumes = mdm_read!(viewer.caller, Admin.list_volumes(request))?.volumes;
                snapshot_table(volumes.iter().filter(|volume| volume.snapshot_of != 0).map(snapshot_row).collect())
            }
        };
        Ok(table.json().get_mut(0).map(Value::take))
    }
}

/// Reads an object that an action created. An error is a warning for the caller, because the action itself succeeded.
pub(super) async fn created_object(
    collection: Collection,
    app: &App,
    viewer: &Viewer,
    name: &str,
) -> Result<Value, String> {
    let why = match collection.object(app, viewer, name).await {
        Ok(Some(object)) => return Ok(object),
        Ok(None) => "it is not listed".to_owned(),
        Err(error) => crate::cluster::explain(&error),
    };
    Err(format!("{} {name} was created, but could not be read: {why}", collection.singular()))
}

/// Fetches the snapshots of `volume`, or of all volumes if it is empty, oldest first.
pub(super) async fn snapshots(viewer: &Viewer, volume: &str) -> Result<Table, MdmError> {
    let mut request = SnapshotsRequest { volume: volume.to_owned(), ..Default::default() };
    let mut rows = Vec::new();
    loop {
        let page = mdm_read!(viewer.caller, Snapshots.list(request.clone()))?;
        rows.extend(page.snapshots.iter().map(snapshot_row));
        if page.next_after_id == 0 {
            return Ok(snapshot_table(rows));
        }
        request.after_id = page.next_after_id;
    }
}

fn snapshot_table(rows: Vec<Vec<Cell>>) -> Table {
    Table { columns: SNAPSHOT_COLUMNS, rows, warning: None }
}

rows! {
    SNAPSHOT_COLUMNS, fn snapshot_row(snapshot: &Volume) {
        "name", "Name, like db@monday": TEXT = &snapshot.name,
        "volume", "Source volume, possibly deleted": TEXT =
            snapshot.name.rsplit_once('@').map_or("", |(volume, _)| volume),
        "size_bytes", "Size": INTEGER = Integer::Bytes(snapshot.size_bytes),
        "access", "Access: read-only or read-write": TEXT = if snapshot.frozen { "read-only" } else { "read-write" },
        "created_at", "Taken": TIME = snapshot.created_at_ms,
        "protected_until", "End of the protection against deletion": TIME = snapshot.protected_until_ms,
        "reclaimable_bytes", "Space that deleting it would free": IF_KNOWN =
            snapshot.reclaimable_bytes.map(Integer::Bytes),
    }
}
