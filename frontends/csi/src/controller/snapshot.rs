//! Snapshots of one volume. They have plain names, so that they do not keep the name of a deleted source reserved.

use std::time::{Duration, UNIX_EPOCH};

use pflex_admin::mdm_read;
use pflex_common::mdm::CallTimeouts;
use pflex_proto::{
    id_in_place_of_name::by_id,
    pb::{self},
};
use tonic::Status;

use super::{
    connection::Cluster,
    error::{if_found, to_status},
    group_snapshot,
    listing::Page,
    lookup::Kind,
    parameters::{check_known, owner_labels},
    volume,
};
use crate::{handle::required, names::object_name, pb as csi};

/// The cluster completes or abandons a snapshot or clone within about 30 s.
pub(super) const BARRIER_TIMEOUTS: CallTimeouts = CallTimeouts::within(Duration::from_secs(40));

pub(super) async fn create(
    cluster: Cluster,
    request: csi::CreateSnapshotRequest,
) -> Result<csi::CreateSnapshotResponse, Status> {
    let name = object_name(required("name", &request.name)?);
    required("source volume id", &request.source_volume_id)?;
    if group_snapshot::is_member_name(&name) {
        return Err(Status::invalid_argument(format!("names like {name} are reserved for group snapshots")));
    }
    check_known("VolumeSnapshotClass", &request.parameters, &[])?;
    let labels = owner_labels(&request.parameters)?;
    let snapshot = match cluster.find_by_name(name.clone()).await? {
        Some(existing) if is_of(&cluster, &existing, &request.source_volume_id) => existing,
        Some(_) => {
            return Err(Status::already_exists(format!(
                "{name} already exists, and is not a snapshot of volume {}",
                request.source_volume_id
            )));
        }
        None => {
            let source = cluster.get(Kind::Volume, &request.source_volume_id).await?;
            let taken = take(&cluster, vec![pb::SnapshotTarget { volume: by_id(source.id), name }]).await?.pop();
            taken.ok_or_else(|| Status::internal("the MDM returned no snapshot"))?
        }
    };
    cluster.set_labels(snapshot.id, labels).await?;
    Ok(csi::CreateSnapshotResponse { snapshot: Some(describe(&cluster, &snapshot)) })
}

pub(super) async fn delete(
    cluster: Cluster,
    request: csi::DeleteSnapshotRequest,
) -> Result<csi::DeleteSnapshotResponse, Status> {
    if let Some(snapshot) = cluster.find_to_delete(Kind::Snapshot, &request.snapshot_id).await? {
        if group_snapshot::is_member_name(&snapshot.name) {
            return Err(Status::invalid_argument(format!(
                "snapshot {} is part of a group snapshot; delete the VolumeGroupSnapshot instead",
                snapshot.name
            )));
        }
        volume::remove(&cluster, snapshot.id).await?;
    }
    Ok(csi::DeleteSnapshotResponse {})
}

pub(super) async fn get(
    cluster: Cluster,
    request: csi::GetSnapshotRequest,
) -> Result<csi::GetSnapshotResponse, Status> {
    let snapshot = cluster.get(Kind::Snapshot, &request.snapshot_id).await?;
    Ok(csi::GetSnapshotResponse { snapshot: Some(describe(&cluster, &snapshot)) })
}

pub(super) async fn list(
    cluster: Cluster,
    request: csi::ListSnapshotsRequest,
) -> Result<csi::ListSnapshotsResponse, Status> {
    let page = Page::parse(&cluster, request.max_entries, &request.starting_token)?;
    let source = request.source_volume_id.as_str();
    let is_wanted = |snapshot: &pb::Volume| source.is_empty() || is_of(&cluster, snapshot, source);
    let mut snapshots = if request.snapshot_id.is_empty() {
        // The MDM filters by a source only while that exists.
        let existing = if source.is_empty() { None } else { cluster.find(Kind::Volume, source).await? };
        let volume = existing.map(|source| by_id(source.id)).unwrap_or_default();
        let filter = pb::SnapshotsRequest { volume, after_id: page.after, ..Default::default() };
        scan(&cluster, filter, page.length + 1, is_wanted).await?
    } else {
        cluster.find(Kind::Snapshot, &request.snapshot_id).await?.into_iter().filter(is_wanted).collect()
    };
    let next_token = page.truncate(&cluster, &mut snapshots);
    let entry = |snapshot| csi::list_snapshots_response::Entry { snapshot: Some(describe(&cluster, snapshot)) };
    Ok(csi::ListSnapshotsResponse { entries: snapshots.iter().map(entry).collect(), next_token })
}

/// Takes all of these snapshots at one point in time, or none.
pub(super) async fn take(cluster: &Cluster, targets: Vec<pb::SnapshotTarget>) -> Result<Vec<pb::Volume>, Status> {
    let request = pb::CreateSnapshotsRequest { targets, plain_names: true, ..Default::default() };
    let reply = cluster.mdm.with_timeouts(BARRIER_TIMEOUTS).create_snapshots(request).await;
    Ok(reply.map_err(to_status)?.snapshots)
}

/// Returns the wanted read-only snapshots that pass the MDM's `filter`, by id. Stops once it has `enough`.
pub(super) async fn scan(
    cluster: &Cluster,
    mut filter: pb::SnapshotsRequest,
    enough: usize,
    is_wanted: impl Fn(&pb::Volume) -> bool,
) -> Result<Vec<pb::Volume>, Status> {
    let mut found = Vec::new();
    loop {
        let reply = if_found(mdm_read!(cluster.mdm, Snapshots.list(filter.clone())))?;
        let reply = reply.ok_or_else(|| Status::aborted("the source volume has just been deleted; list again"))?;
        found.extend(reply.snapshots.into_iter().filter(|row| Kind::of(row) == Kind::Snapshot && is_wanted(row)));
        if reply.next_after_id == 0 || found.len() >= enough {
            return Ok(found);
        }
        filter.after_id = reply.next_after_id;
    }
}

/// Whether `snapshot` is a snapshot of the volume with this CSI id, which may have been deleted.
pub(super) fn is_of(cluster: &Cluster, snapshot: &pb::Volume, source: &str) -> bool {
    Kind::of(snapshot) == Kind::Snapshot && cluster.is_handle_of(snapshot.snapshot_of, source)
}

/// Converts a snapshot for a response.
pub(super) fn describe(cluster: &Cluster, snapshot: &pb::Volume) -> csi::Snapshot {
    let group =
        group_snapshot::is_member_name(&snapshot.name).then(|| group_snapshot::handle(cluster, snapshot.taken_by));
    csi::Snapshot {
        size_bytes: csi::signed(snapshot.size_bytes),
        snapshot_id: cluster.handle(snapshot.id),
        source_volume_id: cluster.handle(snapshot.snapshot_of),
        creation_time: Some((UNIX_EPOCH + Duration::from_millis(snapshot.created_at_ms)).into()),
        ready_to_use: true,
        group_snapshot_id: group.unwrap_or_default(),
    }
}
