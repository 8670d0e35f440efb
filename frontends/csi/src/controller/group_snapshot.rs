//! Group snapshots: snapshots of several volumes at one point in time.
//!
//! A group's id is `CLUSTER-ID:group:NUMBER`, with the number of the cluster's snapshot group. Its members are named
//! `member1.NAME`, `member2.NAME` and so on. The name is what marks a member, because unlike a label it exists from the
//! moment of the snapshot.

use pflex_proto::{
    id_in_place_of_name::by_id,
    pb::{self},
};
use tonic::Status;
use uuid::Uuid;

use super::{
    connection::Cluster,
    error::if_found,
    lookup::Kind,
    parameters::{check_known, owner_labels},
    snapshot,
};
use crate::{handle::required, names::object_name, pb as csi};

const MEMBER_PREFIX: &str = "member";
const ID_SEPARATOR: &str = ":group:";
const KIND: &str = "group snapshot";
/// The cluster's limit for one snapshot group.
const MAX_MEMBERS: usize = 1_024;

pub(super) async fn create(
    cluster: Cluster,
    request: csi::CreateVolumeGroupSnapshotRequest,
) -> Result<csi::CreateVolumeGroupSnapshotResponse, Status> {
    let name = required("name", &request.name)?;
    let sources = &request.source_volume_ids;
    if !(1..=MAX_MEMBERS).contains(&sources.len()) {
        let count = sources.len();
        return Err(Status::invalid_argument(format!("a {KIND} has 1 to {MAX_MEMBERS} volumes, not {count}")));
    }
    check_known("VolumeGroupSnapshotClass", &request.parameters, &[])?;
    let labels = owner_labels(&request.parameters)?;
    let members = match cluster.find_by_name(member_name(name, 1)).await? {
        Some(first) => {
            let members = members(&cluster, first.taken_by).await?;
            let is_listed = |member| sources.iter().any(|source| snapshot::is_of(&cluster, member, source));
            if members.len() != sources.len() || !members.iter().all(is_listed) {
                return Err(Status::already_exists(format!("{KIND} {name} already exists, but of other volumes")));
            }
            members
        }
        None => {
            let mut targets = Vec::with_capacity(sources.len());
            for (number, source) in (1..).zip(sources) {
                let volume = by_id(cluster.get(Kind::Volume, source).await?.id);
                targets.push(pb::SnapshotTarget { volume, name: member_name(name, number) });
            }
            snapshot::take(&cluster, targets).await?
        }
    };
    for member in &members {
        cluster.set_labels(member.id, labels.clone()).await?;
    }
    Ok(csi::CreateVolumeGroupSnapshotResponse { group_snapshot: describe(&cluster, &members) })
}

pub(super) async fn delete(
    cluster: Cluster,
    request: csi::DeleteVolumeGroupSnapshotRequest,
) -> Result<csi::DeleteVolumeGroupSnapshotResponse, Status> {
    let id = &request.group_snapshot_id;
    let done = csi::DeleteVolumeGroupSnapshotResponse {};
    let Some((owner, group)) = parse_handle(id)? else { return Ok(done) };
    cluster.check_may_delete(KIND, id, owner)?;
    let members = members(&cluster, group).await?;
    if !members.is_empty() {
        check_listed(&cluster, id, &members, &request.snapshot_ids).await?;
        // Deleting by group id would include a member that was made writable, and is a volume now.
        let snapshots = members.iter().map(|member| by_id(member.id)).collect();
        let request = pb::DeleteSnapshotsRequest { request: None, snapshots, group_id: 0 };
        if if_found(cluster.mdm.delete_snapshots(request).await)?.is_none() {
            return Err(Status::aborted(format!("a snapshot of {KIND} {id} has just been deleted; try again")));
        }
    }
    Ok(done)
}

pub(super) async fn get(
    cluster: Cluster,
    request: csi::GetVolumeGroupSnapshotRequest,
) -> Result<csi::GetVolumeGroupSnapshotResponse, Status> {
    let id = &request.group_snapshot_id;
    let members = match parse_handle(id)? {
        Some((owner, group)) if owner == cluster.id => members(&cluster, group).await?,
        Some(_) => return Err(Status::not_found(cluster.describe_foreign(KIND, id))),
        None => Vec::new(),
    };
    if members.is_empty() {
        return Err(Status::not_found(format!("{KIND} {id} does not exist")));
    }
    check_listed(&cluster, id, &members, &request.snapshot_ids).await?;
    Ok(csi::GetVolumeGroupSnapshotResponse { group_snapshot: describe(&cluster, &members) })
}

pub(super) fn handle(cluster: &Cluster, group: u64) -> String {
    format!("{}{ID_SEPARATOR}{group}", cluster.id)
}

/// Whether a snapshot with this name is a member of a group that the driver created.
pub(super) fn is_member_name(name: &str) -> bool {
    let parts = name.strip_prefix(MEMBER_PREFIX).and_then(|rest| rest.split_once('.'));
    parts.is_some_and(|(number, group)| number.parse::<u16>().is_ok() && !group.contains('@'))
}

fn member_name(group: &str, number: usize) -> String {
    object_name(&format!("{MEMBER_PREFIX}{number}.{group}"))
}

/// Returns the cluster and the group's number, or `None` if the driver never issues such an id.
fn parse_handle(id: &str) -> Result<Option<(Uuid, u64)>, Status> {
    let parts = required("group snapshot id", id)?.split_once(ID_SEPARATOR);
    Ok(parts.and_then(|(cluster, group)| Some((cluster.parse().ok()?, group.parse().ok()?))))
}

async fn members(cluster: &Cluster, group_id: u64) -> Result<Vec<pb::Volume>, Status> {
    // To the MDM, group 0 means all snapshots.
    if group_id == 0 {
        return Ok(Vec::new());
    }
    snapshot::scan(cluster, pb::SnapshotsRequest { group_id, ..Default::default() }, MAX_MEMBERS, |_| true).await
}

/// Checks a request's list of a group's snapshots. It may include members that an administrator has deleted.
async fn check_listed(cluster: &Cluster, id: &str, members: &[pb::Volume], listed: &[String]) -> Result<(), Status> {
    let mismatch = |why: String| Status::invalid_argument(format!("the request does not match {KIND} {id}: {why}"));
    if let Some(member) = members.iter().find(|member| !listed.iter().any(|one| cluster.is_handle_of(member.id, one))) {
        return Err(mismatch(format!("it omits snapshot {}", cluster.handle(member.id))));
    }
    for one in listed {
        let is_member = members.iter().any(|member| cluster.is_handle_of(member.id, one));
        if !is_member && cluster.find(Kind::Snapshot, one).await?.is_some() {
            return Err(mismatch(format!("snapshot {one} is not a member")));
        }
    }
    Ok(())
}

fn describe(cluster: &Cluster, members: &[pb::Volume]) -> Option<csi::VolumeGroupSnapshot> {
    let group_snapshot_id = handle(cluster, members.first()?.taken_by);
    let member =
        |row| csi::Snapshot { group_snapshot_id: group_snapshot_id.clone(), ..snapshot::describe(cluster, row) };
    let snapshots: Vec<_> = members.iter().map(member).collect();
    let creation_time = snapshots.first()?.creation_time;
    Some(csi::VolumeGroupSnapshot { group_snapshot_id, snapshots, creation_time, ready_to_use: true })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_recognised_whatever_the_name_of_their_group() {
        for group in ["groupsnapshot-1", "a@b", "é", &"long".repeat(40)] {
            assert!(is_member_name(&member_name(group, 1)) && is_member_name(&member_name(group, MAX_MEMBERS)));
        }
        for name in ["snapshot-1", "member.a", "members.a", "member1", "member1.db@monday"] {
            assert!(!is_member_name(name), "{name}");
        }
    }
}
