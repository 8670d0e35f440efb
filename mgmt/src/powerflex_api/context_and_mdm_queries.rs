//! The context of one authenticated gateway request, and the MDM queries that handlers use.

use std::{collections::HashMap, sync::Arc, time::Duration};

use pflex_common::mdm::CallTimeouts;
use pflex_proto::{
    grpc_error_status::Reason,
    pb::{
        self, ListRequest, UserRole, admin_client::AdminClient, cluster_client::ClusterClient,
        insight_client::InsightClient, properties_client::PropertiesClient, relocation_client::RelocationClient,
        snapshots_client::SnapshotsClient, topology_client::TopologyClient,
    },
};
use tokio::sync::OwnedRwLockReadGuard;

use super::{
    Error, Result,
    object_id::{Id, Kind},
};
use crate::{
    cluster::{Caller, mdm_read, mdm_write},
    login::Tokens,
    web::App,
};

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
    /// The label on a clone that emulates a snapshot of a read-only snapshot. It stores the source snapshot's number.
    pub(in crate::powerflex_api) const ANCESTOR_LABEL: &str = "powerflex.ancestor";
    /// The label that marks a snapshot schedule whose snapshots may be mapped read-write.
    pub(in crate::powerflex_api) const WRITABLE_LABEL: &str = "powerflex.writable";
    /// The label that stores the number of the tree that a volume was in when its last migration began.
    pub(in crate::powerflex_api) const SOURCE_VTREE_LABEL: &str = "powerflex.source-vtree";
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

    /// Returns the value of a label that stores an MDM object number.
    pub(super) fn number(&self, object: u64, key: &str) -> Option<u64> {
        self.label(object, key)?.parse().ok()
    }

    pub(super) fn is_read_only(&self, volume: &pb::Volume) -> bool {
        self.0.get(&volume.id).is_some_and(|row| row.read_only)
    }

    /// Returns the id of the volume that this snapshot was taken from.
    pub(super) fn ancestor(&self, volume: &pb::Volume) -> Option<Id> {
        let labelled = self.number(volume.id, label::ANCESTOR_LABEL);
        Kind::Volume.id_unless_zero(labelled.unwrap_or(volume.snapshot_of))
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
        domains: AdminClient.list_domains.domains -> Domain;
        pools: AdminClient.list_pools.pools -> PoolRow;
        fault_sets: TopologyClient.list_fault_sets.fault_sets -> FaultSetRow;
        servers: AdminClient.list_sds.sds -> SdsRow;
        clients: AdminClient.list_sdcs.sdcs -> SdcRow;
        volumes: AdminClient.list_volumes.volumes -> Volume;
        schedules: SnapshotsClient.list_schedules.schedules -> Schedule;
    }

    pub(super) async fn volume(&self, id: Id) -> Result<pb::Volume> {
        self.volume_named(id.reference()).await
    }

    pub(super) async fn volume_named(&self, name: String) -> Result<pb::Volume> {
        let found = match mdm_read!(self.caller, AdminClient.list_volumes(ListRequest { stale: false, name })) {
            Err(error) if error.reason() == Some(Reason::NotFound) => None,
            other => other?.volumes.pop(),
        };
        found.ok_or_else(|| Error::not_found(Kind::Volume))
    }

    /// Reads the state of a volume's move; `None` if the volume is gone, or the MDM's release has no moves.
    pub(super) async fn show_move(&self, id: Id) -> Result<Option<pb::ShowMoveReply>> {
        match mdm_read!(self.caller, RelocationClient.show_move(pb::ShowMoveRequest { volume: id.reference() })) {
            Err(error) if error.reason() == Some(Reason::NotFound) => Ok(None),
            Err(error) if error.code() == Some(tonic::Code::Unimplemented) => Ok(None),
            shown => Ok(Some(shown?)),
        }
    }

    /// Reads the running volume moves. An MDM of release 0.3.0 cannot list them, so it is asked about `candidates`.
    pub(super) async fn moves(&self, candidates: Vec<Id>) -> Result<Vec<pb::ShowMoveReply>> {
        match mdm_read!(self.caller, RelocationClient.list_moves(pb::ListMovesRequest {})) {
            Err(error) if error.code() == Some(tonic::Code::Unimplemented) => {}
            listed => return Ok(listed?.moves),
        }
        let mut moves = Vec::new();
        for id in candidates {
            moves.extend(self.show_move(id).await?.filter(|shown| shown.moving.is_some()));
        }
        Ok(moves)
    }

    pub(super) async fn status(&self) -> Result<pb::ClusterStatus> {
        Ok(mdm_read!(self.caller, ClusterClient.status(pb::ClusterStatusRequest::default()))?)
    }

    pub(super) async fn settings(&self) -> Result<HashMap<String, u64>> {
        let rows = mdm_read!(self.caller, InsightClient.settings(pb::SettingsRequest::default()))?.settings;
        Ok(rows.into_iter().map(|row| (row.key, row.value)).collect())
    }

    /// Reads the labels and access limits of all objects of a kind, or only of the object `only`.
    pub(super) async fn properties(&self, kind: Kind, only: Option<Id>) -> Result<Properties> {
        let name = only.map(Id::reference).unwrap_or_default();
        let request = pb::ListPropertiesRequest { stale: false, kind: kind.entity().into(), name };
        let rows = mdm_read!(self.caller, PropertiesClient.list(request))?.rows;
        Ok(Properties(rows.into_iter().map(|row| (row.id, row)).collect()))
    }

    /// Sets each key-value label of object `id` for which a value is given; the others are left unchanged.
    pub(super) async fn set_labels(&self, id: Id, labels: &[(&str, Option<&str>)]) -> Result<()> {
        let labels = labels.iter().filter_map(|(key, value)| Some(((*key).to_owned(), (*value)?.to_owned()))).collect();
        let request =
            pb::SetLabelsRequest { request: None, kind: id.kind.entity().into(), name: id.reference(), labels };
        if !request.labels.is_empty() {
            mdm_write!(self.caller, PropertiesClient.set_labels(request))?;
        }
        Ok(())
    }

    pub(super) async fn remove_label(&self, id: Id, key: &str) -> Result<()> {
        self.set_labels(id, &[(key, Some(""))]).await
    }

    /// Returns the id of the PowerFlex System object, which is the first half of the cluster id.
    pub(super) async fn system_id(&self) -> Result<Id> {
        let read = || async {
            let first = self.status().await?.cluster_id.first_chunk().copied().map(u64::from_be_bytes);
            first.map(|number| Kind::System.id(number)).ok_or_else(|| Error::unavailable("The cluster has no id yet"))
        };
        self.app.gateway.system_id.get_or_try_init(read).await.copied()
    }
}
