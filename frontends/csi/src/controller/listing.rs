//! Lists volumes with their nodes and condition, and paginates lists.

use std::collections::BTreeMap;

use pflex_admin::mdm_list;
use pflex_proto::pb::ListRequest;
use tonic::Status;

use super::{connection::Cluster, error::to_status, lookup::Kind, pool::Pools, volume::describe};
use crate::{
    handle::Handle,
    pb as csi,
    pb::{controller_get_volume_response, list_volumes_response},
};

/// Keeps a response below the 4 MiB that gRPC clients accept.
const MAX_ENTRIES: usize = 10_000;

/// A page of a list that is sorted by id. Its token is the id of the entry before it, and so survives deletions.
pub(super) struct Page {
    pub(super) after: u64,
    pub(super) length: usize,
}

impl Page {
    pub(super) fn parse(cluster: &Cluster, max_entries: i32, token: &str) -> Result<Self, Status> {
        let length = match usize::try_from(max_entries) {
            Ok(0) => MAX_ENTRIES,
            Ok(length) => length.min(MAX_ENTRIES),
            Err(_) => return Err(Status::invalid_argument("max_entries is negative")),
        };
        if token.is_empty() {
            return Ok(Self { after: 0, length });
        }
        match Handle::parse("starting token", token)? {
            Some(last) if last.cluster == cluster.id => Ok(Self { after: last.volume.0, length }),
            Some(_) | None => Err(Status::aborted(format!("the token {token:?} is invalid; start the list again"))),
        }
    }

    /// Reduces sorted `rows` to this page, and returns the token of the next one, which is empty if there is none.
    pub(super) fn truncate(&self, cluster: &Cluster, rows: &mut Vec<pflex_proto::pb::Volume>) -> String {
        rows.retain(|row| row.id > self.after);
        let has_more = rows.len() > self.length;
        rows.truncate(self.length);
        rows.last().filter(|_| has_more).map(|last| cluster.handle(last.id)).unwrap_or_default()
    }
}

/// Lists all volumes of the cluster, because a static PersistentVolume may refer to any of them.
pub(super) async fn list(
    cluster: Cluster,
    request: csi::ListVolumesRequest,
) -> Result<csi::ListVolumesResponse, Status> {
    let page = Page::parse(&cluster, request.max_entries, &request.starting_token)?;
    let mut volumes = mdm_list!(cluster.mdm, volumes(ListRequest::default())).map_err(to_status)?;
    volumes.retain(|volume| Kind::of(volume) == Kind::Volume);
    volumes.sort_unstable_by_key(|volume| volume.id);
    let next_token = page.truncate(&cluster, &mut volumes);
    let clients = mdm_list!(cluster.mdm, sdcs(ListRequest::default())).map_err(to_status)?;
    let nodes: BTreeMap<_, _> = clients.into_iter().filter_map(|row| row.sdc).map(|sdc| (sdc.id, sdc.name)).collect();
    let pools = Pools::read(&cluster).await?;
    let mut entries = Vec::with_capacity(volumes.len());
    for volume in &volumes {
        let status = list_volumes_response::VolumeStatus {
            published_node_ids: volume.mappings.iter().filter_map(|one| nodes.get(&one.sdc_id).cloned()).collect(),
            volume_condition: Some(pools.condition(volume)?),
        };
        entries.push(list_volumes_response::Entry { volume: Some(describe(&cluster, volume)), status: Some(status) });
    }
    Ok(csi::ListVolumesResponse { entries, next_token })
}

pub(super) async fn get(
    cluster: Cluster,
    request: csi::ControllerGetVolumeRequest,
) -> Result<csi::ControllerGetVolumeResponse, Status> {
    let volume = cluster.get(Kind::Volume, &request.volume_id).await?;
    let mut published_node_ids = Vec::with_capacity(volume.mappings.len());
    for mapping in &volume.mappings {
        published_node_ids.push(cluster.node_id(mapping.sdc_id).await?);
    }
    let volume_condition = Some(Pools::read(&cluster).await?.condition(&volume)?);
    let status = controller_get_volume_response::VolumeStatus { published_node_ids, volume_condition };
    Ok(csi::ControllerGetVolumeResponse { volume: Some(describe(&cluster, &volume)), status: Some(status) })
}
