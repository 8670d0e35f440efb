//! Finds the volumes, snapshots and clients that a request names.

use std::fmt;

use pflex_admin::mdm_read;
use pflex_proto::{
    id_in_place_of_name::by_id,
    ids::VolumeId,
    pb::{ListRequest, Sdc, SdcRow, Volume},
};
use tonic::Status;
use uuid::Uuid;

use super::{connection::Cluster, error::if_found};
use crate::handle::Handle;

pflex_proto::spelled! {
    /// What an id must refer to. The cluster has one kind of id for both; a writable snapshot counts as a volume, and
    /// so does a read-only standby volume.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(super) enum Kind {
        Volume = "volume",
        Snapshot = "snapshot",
    }
}

impl Kind {
    pub(super) const fn of(volume: &Volume) -> Self {
        if volume.frozen && volume.snapshot_of != 0 { Self::Snapshot } else { Self::Volume }
    }

    /// Parses the id in a request.
    pub(super) fn handle(self, id: &str) -> Result<Option<Handle>, Status> {
        Handle::parse(&format!("{self} id"), id)
    }
}

impl Cluster {
    /// Returns the id by which Kubernetes knows a volume or snapshot of this cluster.
    pub(super) fn handle(&self, volume: u64) -> String {
        Handle { cluster: self.id, volume: VolumeId(volume) }.to_string()
    }

    /// Whether `id` is the CSI id of this volume or snapshot.
    pub(super) fn is_handle_of(&self, volume: u64, id: &str) -> bool {
        Handle::parse("id", id).ok().flatten() == Some(Handle { cluster: self.id, volume: VolumeId(volume) })
    }

    /// Returns the volume or snapshot with this name or `id:N`.
    pub(super) async fn find_by_name(&self, name: String) -> Result<Option<Volume>, Status> {
        let reply = mdm_read!(self.mdm, Admin.list_volumes(ListRequest { stale: false, name, brief: false }));
        Ok(if_found(reply)?.and_then(|mut reply| reply.volumes.pop()))
    }

    /// Returns the object with this CSI id, or NOT_FOUND with the reason.
    pub(super) async fn get(&self, kind: Kind, id: &str) -> Result<Volume, Status> {
        let missing = |why: &str| Status::not_found(format!("{kind} {id} does not exist: {why}"));
        let handle = kind.handle(id)?.ok_or_else(|| missing("an id has the form CLUSTER-ID:NUMBER"))?;
        if handle.cluster != self.id {
            return Err(Status::not_found(self.describe_foreign(kind, id)));
        }
        match self.find_by_name(handle.reference()).await? {
            Some(found) if Kind::of(&found) == kind => Ok(found),
            Some(other) => Err(missing(&format!("the id belongs to {} {}", Kind::of(&other), other.name))),
            None => Err(missing("it was deleted, or never created")),
        }
    }

    /// Like [`Self::get`], but returns `None` in place of NOT_FOUND.
    pub(super) async fn find(&self, kind: Kind, id: &str) -> Result<Option<Volume>, Status> {
        match self.get(kind, id).await {
            Err(status) if status.code() == tonic::Code::NotFound => Ok(None),
            result => result.map(Some),
        }
    }

    /// Returns the object to delete, or `None` if there is none.
    pub(super) async fn find_to_delete(&self, kind: Kind, id: &str) -> Result<Option<Volume>, Status> {
        if let Some(handle) = kind.handle(id)? {
            self.check_may_delete(kind, id, handle.cluster)?;
        }
        self.find(kind, id).await
    }

    /// Refuses an object of another cluster: success would make Kubernetes forget data that may still exist.
    pub(super) fn check_may_delete(&self, kind: impl fmt::Display, id: &str, cluster: Uuid) -> Result<(), Status> {
        if cluster == self.id {
            return Ok(());
        }
        let remedy = "delete it in that cluster, and remove the finalizers of its Kubernetes object";
        Err(Status::failed_precondition(format!("{}; {remedy}", self.describe_foreign(kind, id))))
    }

    pub(super) fn describe_foreign(&self, kind: impl fmt::Display, id: &str) -> String {
        format!("{kind} {id} belongs to another pflex cluster; the driver's cluster is {}", self.id)
    }

    /// Returns the client with this name or `id:N`.
    pub(super) async fn client(&self, name: String) -> Result<Option<Sdc>, Status> {
        Ok(self.client_row(name).await?.and_then(|row| row.sdc))
    }

    /// Like [`Self::client`], with the client's status and counters.
    pub(super) async fn client_row(&self, name: String) -> Result<Option<SdcRow>, Status> {
        let reply = mdm_read!(self.mdm, Admin.list_sdcs(ListRequest { stale: false, name, brief: false }));
        Ok(if_found(reply)?.and_then(|mut reply| reply.sdcs.pop()))
    }

    /// Returns a client's name, which is its node's id.
    pub(super) async fn node_id(&self, client: u32) -> Result<String, Status> {
        Ok(self.client(by_id(client)).await?.map_or_else(|| by_id(client), |client| client.name))
    }
}
