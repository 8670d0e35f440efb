//! The context of one authenticated gateway request, and the MDM queries that handlers use.

use std::{collections::HashMap, sync::Arc, time::Duration};

use pflex_admin::mdm_read;
use pflex_common::mdm::CallTimeouts;
use pflex_proto::{
    grpc_error_status::Reason,
    ids::ClusterId,
    pb::{self, ListRequest, UserRole},
    powerflex_ids,
};
use tokio::sync::OwnedRwLockReadGuard;

use super::{
    Error, Result,
    object_id::{Id, Kind},
};
use crate::{cluster::Caller, login::Tokens, web::App};

/// Timeouts of the gateway's MDM calls. OpenStack Cinder gives up after 30 s. One attempt may spend a second on an
/// unresponsive MDM and another on an unresponsive server.
pub(super) const CALL_TIMEOUTS: CallTimeouts =
    CallTimeouts { deadline: Duration::from_secs(25), attempt: Duration::from_secs(4) };

/// Label keys for PowerFlex attributes that clients set and compare but pflex does not use.
pub(super) mod label {
    /// The label that stores a device's PowerFlex name.
    pub(in crate::powerflex_api) const NAME_LABEL: &str = "powerflex.name";
    /// The label that stores a pool's or device's PowerFlex media type.
    pub(in crate::powerflex_api) const MEDIA_TYPE_LABEL: &str = "powerflex.media-type";
    /// The label that stores a server's comma-separated addresses, which are shown until its process registers.
    pub(in crate::powerflex_api) const IPS_LABEL: &str = "powerflex.ips";
    /// The label that stores a server's port, which the PowerFlex API shows until the server's process registers.
    pub(in crate::powerflex_api) const PORT_LABEL: &str = "powerflex.port";
}

pub(super) struct RequestContext {
    pub(super) app: Arc<App>,
    pub(super) caller: Caller,
    pub(super) role: UserRole,
    /// Text for the HTTP `Warning` header of the response to a mutating request.
    pub(super) warning: std::sync::OnceLock<Option<String>>,
    /// A read lock that keeps the session from renewing, and so invalidating, the access token that `caller` sends.
    pub(super) _token: OwnedRwLockReadGuard<Tokens>,
}

/// The labels and read-only access limits of all objects of one kind, by MDM object number.
#[derive(Default)]
pub(super) struct Properties(HashMap<u64, pb::PropertiesRow>);

impl Properties {
    pub(super) fn label(&self, number: impl Into<u64>, key: &str) -> Option<&str> {
        self.0.get(&number.into())?.labels.get(key).map(String::as_str)
    }

    pub(super) fn attribute<T>(&self, object: u64, field: fn(&pb::Attributes) -> Option<T>) -> Option<T> {
        field(self.0.get(&object)?.attributes.as_ref()?)
    }

    pub(super) fn is_read_only(&self, volume: &pb::Volume) -> bool {
        self.0.get(&volume.id).is_some_and(|row| row.read_only)
    }

    /// Returns the id of the volume that this snapshot was taken from.
    pub(super) fn ancestor(&self, volume: &pb::Volume) -> Option<Id> {
        Kind::Volume.id_unless_zero(self.attribute(volume.id, |it| it.ancestor_id).unwrap_or(volume.snapshot_of))
    }
}

macro_rules! lists {
    ($($name:ident: $client:ident.$method:ident.$field:ident -> $row:ident;)*) => {$(
        pub(super) async fn $name(&self) -> Result<Vec<pb::$row>> {
            Ok(mdm_read!(self.caller, $client.$method(ListRequest::default()))?.$field)
        }
    )*};
}

impl RequestContext {
    lists! {
        domains: Admin.list_domains.domains -> Domain;
        pools: Admin.list_pools.pools -> PoolRow;
        fault_sets: Topology.list_fault_sets.fault_sets -> FaultSetRow;
        servers: Admin.list_sds.sds -> SdsRow;
        clients: Admin.list_sdcs.sdcs -> SdcRow;
        volumes: Admin.list_volumes.volumes -> Volume;
        schedules: Snapshots.list_schedules.schedules -> Schedule;
    }

    pub(super) async fn volume(&self, id: Id) -> Result<pb::Volume> {
        self.volume_named(id.reference()).await
    }

    pub(super) async fn volume_named(&self, name: String) -> Result<pb::Volume> {
        let found = match mdm_read!(self.caller, Admin.list_volumes(ListRequest { stale: false, name, brief: false })) {
            Err(error) if error.reason() == Some(Reason::NotFound) => None,
            other => other?.volumes.pop(),
        };
        found.ok_or_else(|| Error::not_found(Kind::Volume))
    }

    /// Reads the state of a volume's move; `None` if the volume is gone.
    pub(super) async fn show_move(&self, id: Id) -> Result<Option<pb::ShowMoveReply>> {
        match mdm_read!(self.caller, Relocation.show_move(pb::ShowMoveRequest { volume: id.reference() })) {
            Err(error) if error.reason() == Some(Reason::NotFound) => Ok(None),
            shown => Ok(Some(shown?)),
        }
    }

    /// Reads the running volume moves.
    pub(super) async fn moves(&self) -> Result<Vec<pb::ShowMoveReply>> {
        Ok(mdm_read!(self.caller, Relocation.list_moves(pb::ListMovesRequest {}))?.moves)
    }

    pub(super) async fn status(&self) -> Result<pb::ClusterStatus> {
        Ok(mdm_read!(self.caller, Cluster.status(pb::ClusterStatusRequest::default()))?)
    }

    pub(super) async fn settings(&self) -> Result<HashMap<String, u64>> {
        let rows = mdm_read!(self.caller, Insight.settings(pb::SettingsRequest::default()))?.settings;
        Ok(rows.into_iter().map(|row| (row.key, row.value)).collect())
    }

    /// Reads the labels and access limits of all objects of a kind, or only of the object `only`.
    pub(super) async fn properties(&self, kind: Kind, only: Option<Id>) -> Result<Properties> {
        let name = only.map(Id::reference).unwrap_or_default();
        let rows = self.caller.properties(kind.entity(), &name).await?.rows;
        Ok(Properties(rows.into_iter().map(|row| (row.id, row)).collect()))
    }

    /// Sets each key-value label of object `id` for which a value is given; the others are left unchanged.
    pub(super) async fn set_labels(&self, id: Id, labels: &[(&str, Option<&str>)]) -> Result<()> {
        let labels = labels.iter().filter_map(|(key, value)| Some(((*key).to_owned(), (*value)?.to_owned()))).collect();
        let request =
            pb::SetLabelsRequest { request: None, kind: id.kind.entity().into(), name: id.reference(), labels };
        if !request.labels.is_empty() {
            self.caller.set_labels(request).await?;
        }
        Ok(())
    }

    pub(super) async fn set_attributes(&self, id: Id, change: pb::Attributes) -> Result<()> {
        Ok(self.caller.set_attributes(id.kind.entity(), id.number, change).await?)
    }

    pub(super) async fn system_id(&self) -> Result<Id> {
        Ok(Kind::System.id(powerflex_ids::system(self.cluster_id().await?)))
    }

    pub(super) async fn cluster_id(&self) -> Result<ClusterId> {
        let read = || async {
            let id = ClusterId::from_slice(&self.status().await?.cluster_id);
            id.map_err(|_| Error::unavailable("The cluster has no id yet"))
        };
        self.app.gateway.cluster_id.get_or_try_init(read).await.copied()
    }
}
