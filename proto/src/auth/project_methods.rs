//! The methods that a project's credential may call. All others are refused, so a new method starts closed.
//!
//! A method that reads belongs here only if its handler filters by the caller's `Scope`. One that writes also needs its
//! command in the state machine's `Projects::authorize`.

use super::roles::{RequiredAccess, Role, required_access};

/// These need the same role as without a project.
const OPEN: &[&str] = &[
    "Admin/ApproveSdc",
    "Admin/CreateSdc",
    "Admin/CreateVolume",
    "Admin/DeleteSdc",
    "Admin/DeleteVolume",
    "Admin/LimitMapping",
    "Admin/ListDomains",
    "Admin/ListPools",
    "Admin/ListSdcs",
    "Admin/ListSds",
    "Admin/ListVolumes",
    "Admin/MapVolume",
    "Admin/RenameVolume",
    "Admin/ResizeVolume",
    "Admin/UnmapVolume",
    "Backups/CancelJob",
    "Backups/Create",
    "Backups/List",
    "Backups/ListJobs",
    "Backups/ListNewest",
    "Backups/ListSchedules",
    "Backups/ListTargets",
    "Backups/RemoveSchedule",
    "Backups/Restore",
    "Backups/Verify",
    "Cluster/Status",
    "Hosts/CreateByPolicy",
    "Hosts/GetPolicy",
    "Hosts/List",
    "Hosts/ListGateways",
    "Insight/Events",
    "Insight/Settings",
    "Joining/Authorities",
    "Lists/Pools",
    "Lists/Sdcs",
    "Lists/Sds",
    "Lists/Snapshots",
    "Lists/Volumes",
    "Projects/List",
    "Properties/AwaitRevocation",
    "Properties/List",
    "Properties/MapVolumeIf",
    "Properties/SelectVolumes",
    "Properties/SetAccessLimit",
    "Properties/SetAttributes",
    "Properties/SetLabels",
    "Relocation/CancelMove",
    "Relocation/ListMoves",
    "Relocation/MoveVolume",
    "Relocation/ShowMove",
    "Replications/List",
    "Sessions/OpenClient",
    "Snapshots/AssignSchedule",
    "Snapshots/ChangeSchedule",
    "Snapshots/CloneVolume",
    "Snapshots/Create",
    "Snapshots/Delete",
    "Snapshots/DeleteSchedule",
    "Snapshots/List",
    "Snapshots/ListSchedules",
    "Snapshots/ListSchedulesOfTree",
    "Snapshots/MakeWritable",
    "Snapshots/PreviewSchedule",
    "Snapshots/Protect",
    "Snapshots/Restore",
    "Snapshots/SetSchedule",
    "Snapshots/Shrink",
    "Snapshots/Undelete",
    "Snapshots/Usage",
    "TemporaryMappings/Acquire",
    "TemporaryMappings/List",
    "TemporaryMappings/Release",
    "TemporaryMappings/Renew",
    "Topology/Rename",
    "Users/ChangeUser",
    "Users/CreateLoginCode",
    "Vitals/Registrations",
    "Work/ListSnapshots",
];

/// These otherwise need an administrator. A project's operator may call them for the project's own clients.
const FOR_OWN_CLIENTS: &[&str] = &["Joining/CreateToken", "Joining/DeleteToken", "Joining/ListTokens"];

/// Returns what a project's credential needs for the method at `path`; `None` if the method is closed to projects.
pub fn required_in_project(path: &str) -> Option<RequiredAccess> {
    let method = path.strip_prefix("/pflex.v1.").unwrap_or_default();
    match required_access(path).unwrap_or(RequiredAccess::Public) {
        RequiredAccess::Public => Some(RequiredAccess::Public),
        _ if FOR_OWN_CLIENTS.contains(&method) => Some(RequiredAccess::Role(Role::Operator)),
        access => OPEN.contains(&method).then_some(access),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_entry_is_a_method_for_users() {
        for method in OPEN.iter().chain(FOR_OWN_CLIENTS) {
            let access = required_in_project(&format!("/pflex.v1.{method}"));
            assert!(matches!(access, Some(RequiredAccess::Role(Role::Monitor | Role::Operator))), "{method}");
        }
        assert_eq!(required_in_project("/pflex.v1.Map/Watch"), None);
    }
}
