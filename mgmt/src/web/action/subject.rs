//! The object or list that a page's forms are about. Its state is read once, when the first form needs it.

use std::sync::Arc;

use pflex_admin::mdm_read;
use pflex_proto::pb::{
    ListRequest, ListUsersRequest, Schedule, SdsRow, ShowMoveRequest, SnapshotsRequest, UserRow, Volume,
};
use tokio::sync::OnceCell;

use super::{ActionError, schedules::find_schedule, volumes::find_volume};
use crate::{
    cluster::ClusterPoll,
    login::Viewer,
    web::{
        App,
        lists::{List, table::Cell},
    },
};

/// What decides whether an action is offered, and supplies its present values.
pub(crate) struct Subject<'a> {
    pub(super) app: &'a App,
    pub(super) viewer: &'a Viewer,
    /// The object's name; empty on a list's page.
    pub(super) name: &'a str,
    /// The last poll, which may predate the action that the user has just performed.
    pub(super) poll: Arc<ClusterPoll>,
    list: List,
    row: &'a [Cell],
    volume: OnceCell<Volume>,
    snapshots: OnceCell<Vec<Volume>>,
    is_moving: OnceCell<bool>,
    schedule: OnceCell<Schedule>,
    servers: OnceCell<Vec<SdsRow>>,
    users: OnceCell<Vec<UserRow>>,
}

impl<'a> Subject<'a> {
    pub(super) fn new(list: List, name: &'a str, row: &'a [Cell], app: &'a App, viewer: &'a Viewer) -> Self {
        Self {
            app,
            viewer,
            name,
            poll: viewer.view(app).poll.clone().unwrap_or_default(),
            list,
            row,
            volume: OnceCell::new(),
            snapshots: OnceCell::new(),
            is_moving: OnceCell::new(),
            schedule: OnceCell::new(),
            servers: OnceCell::new(),
            users: OnceCell::new(),
        }
    }

    /// Returns the text of a column in the object's row; empty if there is none.
    pub(super) fn cell(&self, key: &str) -> String {
        let mut cells = self.list.columns().iter().zip(self.row);
        cells.find(|(column, _)| column.key == key).map(|(_, cell)| cell.text()).unwrap_or_default()
    }

    pub(super) async fn volume(&self) -> Result<&Volume, ActionError> {
        self.volume.get_or_try_init(|| find_volume(&self.viewer.caller, self.name)).await
    }

    /// Returns the volume's snapshots, newest first. They always fit into one MDM reply.
    pub(super) async fn snapshots(&self) -> Result<&Vec<Volume>, ActionError> {
        let load = async {
            let request = SnapshotsRequest { volume: self.name.to_owned(), ..Default::default() };
            Ok(mdm_read!(self.viewer.caller, Snapshots.list(request))?.snapshots.into_iter().rev().collect())
        };
        self.snapshots.get_or_try_init(|| load).await
    }

    /// Whether the volume is being moved or flattened.
    pub(super) async fn is_moving(&self) -> Result<bool, ActionError> {
        let load = async {
            let request = ShowMoveRequest { volume: self.name.to_owned() };
            Ok(mdm_read!(self.viewer.caller, Relocation.show_move(request))?.moving.is_some())
        };
        self.is_moving.get_or_try_init(|| load).await.copied()
    }

    pub(super) async fn schedule(&self) -> Result<&Schedule, ActionError> {
        self.schedule.get_or_try_init(|| find_schedule(&self.viewer.caller, self.name)).await
    }

    /// Returns all servers with their devices, read now rather than at the last poll.
    pub(super) async fn servers(&self) -> Result<&Vec<SdsRow>, ActionError> {
        let load = async { Ok(mdm_read!(self.viewer.caller, Admin.list_sds(ListRequest::default()))?.sds) };
        self.servers.get_or_try_init(|| load).await
    }

    pub(super) async fn users(&self) -> Result<&Vec<UserRow>, ActionError> {
        let request = ListUsersRequest::default();
        let load = async { Ok(mdm_read!(self.viewer.caller, Users.list_users(request))?.users) };
        self.users.get_or_try_init(|| load).await
    }
}
