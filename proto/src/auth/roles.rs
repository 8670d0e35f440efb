//! The role that each method of the client API requires. An MDM does not start if one of its methods is missing from
//! the table.
//!
//! The table applies when authentication is required. Methods for components are closed to all users, even
//! administrators: they hand out the keys that sign tokens, or accept reports on devices and replicas.

use std::{collections::HashMap, sync::LazyLock};

use crate::pb::UserRole;

include!(concat!(env!("OUT_DIR"), "/methods.rs"));

/// A user's role. Each role includes the permissions of the previous ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Role {
    /// A user role that reads everything except secrets.
    Monitor,
    /// A user role with a monitor's rights, plus managing volumes, clients, servers and devices.
    Operator,
    /// A user role with an operator's rights, plus managing MDM members, settings, backups and users.
    Admin,
}

impl Role {
    /// Returns the user role's number in stored state. These numbers must never change.
    pub const fn code(self) -> u32 {
        match self {
            Self::Monitor => 1,
            Self::Operator => 2,
            Self::Admin => 3,
        }
    }

    /// Returns the user role with this stored number; the inverse of [`Self::code`].
    pub const fn from_code(code: u32) -> Option<Self> {
        match code {
            1 => Some(Self::Monitor),
            2 => Some(Self::Operator),
            3 => Some(Self::Admin),
            _ => None,
        }
    }

    /// Returns the role's name on the command line and in messages.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Monitor => "monitor",
            Self::Operator => "operator",
            Self::Admin => "admin",
        }
    }

    /// Converts from the protobuf enum.
    pub const fn from_message(role: UserRole) -> Option<Self> {
        match role {
            UserRole::Unspecified => None,
            UserRole::Monitor => Some(Self::Monitor),
            UserRole::Operator => Some(Self::Operator),
            UserRole::Admin => Some(Self::Admin),
        }
    }

    /// Converts to the protobuf enum.
    pub const fn to_message(self) -> UserRole {
        match self {
            Self::Monitor => UserRole::Monitor,
            Self::Operator => UserRole::Operator,
            Self::Admin => UserRole::Admin,
        }
    }
}

/// Who may call a method of the MDM's gRPC API.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequiredAccess {
    /// Anyone may call the API method without authentication, as for logging in.
    Public,
    /// Only the cluster's own processes may call the method.
    Component,
    /// Only storage servers (SDS) may call the method.
    Server,
    /// Only storage clients (SDC) may call the method.
    Client,
    /// Only consoles may call the method, and MDMs, whose certificate a console on their host may use.
    Console,
    /// Users with at least this role, and the cluster's own processes, may call the API method.
    Role(Role),
}

const TABLE: &[(RequiredAccess, &[&str])] = &[
    (
        RequiredAccess::Public,
        &[
            "Users/Login",
            "Users/Refresh",
            "Users/Logout",
            "Users/WhoAmI",
            "Cluster/Identify",
            // The method checks its caller: an MDM from before a restore does not know the restored cluster's MDMs.
            "Cluster/Supersede",
            "Joining/Join",
            "Joining/CheckJoin",
            "Joining/Reissue",
        ],
    ),
    (
        RequiredAccess::Component,
        &[
            "Discovery/Register",
            "Liveness/Report",
            "Liveness/Leave",
            "LogFilters/Report",
            "Joining/Renew",
            "Joining/Follow",
        ],
    ),
    (
        RequiredAccess::Server,
        &[
            "Liveness/Beats",
            "Cuts/Follow",
            "Placement/Reconfigure",
            "Tokens/Ack",
            "Tokens/Keys",
            "RefusedTokens/Note",
            "Recovery/ReportGroups",
            "Recovery/ReportCatalog",
            "Recovery/RefuseDevice",
            "Recovery/AdoptDevice",
            "Witness/Attest",
        ],
    ),
    (
        RequiredAccess::Client,
        &[
            "Tokens/Issue",
            "Gateways/Poll",
            "Gateways/Claim",
            "TransferWorkers/Poll",
            "BackupWorkers/AnswerQuery",
            "BackupWorkers/FinishJob",
            "BackupWorkers/ReadMetadata",
            "ReplicationWorkers/ConfirmPeer",
            "ReplicationWorkers/Show",
            "ReplicationWorkers/TakePoint",
            "ReplicationWorkers/ConfirmPoint",
            "ReplicationWorkers/RecordPeerRole",
            "ReplicationWorkers/BeginReceive",
            "ReplicationWorkers/CheckpointReceive",
            "ReplicationWorkers/CommitReceive",
            "ReplicationWorkers/AcceptHandover",
        ],
    ),
    (RequiredAccess::Console, &["Alerts/Exchange"]),
    (
        RequiredAccess::Role(Role::Monitor),
        &[
            "Sessions/OpenClient",
            "Discovery/Topology",
            "Map/Watch",
            "Tokens/List",
            "Tokens/Audit",
            "RefusedTokens/List",
            "Admin/ListDomains",
            "Admin/ListPools",
            "Admin/ListSds",
            "Admin/ListSdcs",
            "Admin/ListVolumes",
            "Admin/ListPgs",
            "Topology/ListDifferences",
            "Properties/List",
            "Properties/SelectVolumes",
            "Properties/AwaitRevocation",
            "TemporaryMappings/List",
            "VolumeKeys/ListClientKeys",
            "Lists/Pools",
            "Lists/Sds",
            "Lists/Sdcs",
            "Lists/Volumes",
            "Lists/Pgs",
            "Lists/Rebuilds",
            "Lists/Snapshots",
            "Nodes/List",
            "Projects/List",
            "Topology/ListFaultSets",
            "Topology/PlanRebalance",
            "Topology/ShowDrain",
            "Relocation/ShowMove",
            "Relocation/ListMoves",
            "Cluster/Status",
            "Insight/Events",
            "Joining/Authorities",
            "Insight/Why",
            "Insight/Limits",
            "Insight/Links",
            "Insight/Settings",
            "Vitals/Samples",
            "Vitals/Registrations",
            "Work/ListRebuilds",
            "Work/ListSnapshots",
            "Snapshots/List",
            "Snapshots/Usage",
            "Snapshots/ListSchedules",
            "Snapshots/ListSchedulesOfTree",
            "Backups/ListTargets",
            "Backups/List",
            "Backups/ListJobs",
            "Backups/ListSchedules",
            "Backups/ListNewest",
            "Hosts/List",
            "Hosts/ListGateways",
            "Hosts/GetPolicy",
            "Replications/ListPeers",
            "Replications/List",
            "SdsManagement/Stats",
            "SdcManagement/Stats",
            "SdcAttachments/List",
            "LogFilters/Show",
            "Users/CreateLoginCode",
            // Any user may change their own password; the method itself requires an administrator for other users.
            "Users/ChangeUser",
        ],
    ),
    (
        RequiredAccess::Role(Role::Operator),
        &[
            // Served only on a unix socket, whose permissions admit root alone.
            "SdcAttachments/Attach",
            "SdcAttachments/Detach",
            "Admin/CreateDomain",
            "Admin/DeleteDomain",
            "Admin/CreatePool",
            "Admin/DeletePool",
            "Admin/SetPgCount",
            "Admin/SetCopies",
            "Admin/SetMinInSync",
            "Admin/SetCompression",
            "Admin/SetPoolThresholds",
            "Admin/CreateSds",
            "Admin/DeleteSds",
            "Admin/CreateSdc",
            "Admin/DeleteSdc",
            "Admin/ApproveSdc",
            // The administrator's policy decides everything but the name and the NQN.
            "Hosts/CreateByPolicy",
            "Admin/CreateVolume",
            "Admin/RenameVolume",
            "Admin/ResizeVolume",
            "Admin/MapVolume",
            "Admin/LimitMapping",
            "Properties/SetAttributes",
            "Properties/SetLabels",
            "Properties/SetAccessLimit",
            "Properties/MapVolumeIf",
            "Admin/UnmapVolume",
            "Admin/DeleteVolume",
            "TemporaryMappings/Acquire",
            "TemporaryMappings/Renew",
            "TemporaryMappings/Release",
            "Nodes/SetFaultSet",
            "Nodes/EnterMaintenance",
            "Nodes/ExitMaintenance",
            "Topology/CreateFaultSet",
            "Topology/DeleteFaultSet",
            "Topology/Rename",
            "Topology/AssignDevice",
            "Topology/RemoveDevice",
            "Topology/Rebalance",
            "Topology/Drain",
            "Topology/EnterMaintenance",
            "Topology/ExitMaintenance",
            "Topology/StartScrub",
            "Topology/ConvertDevice",
            "Relocation/MoveVolume",
            "Relocation/CancelMove",
            "Work/SetRebuildPolicy",
            "Snapshots/Create",
            "Snapshots/Delete",
            "Snapshots/MakeWritable",
            "Snapshots/Protect",
            "Snapshots/CloneVolume",
            "Snapshots/Restore",
            "Snapshots/Shrink",
            "Snapshots/Undelete",
            "Snapshots/SetSchedule",
            "Snapshots/ChangeSchedule",
            "Snapshots/PreviewSchedule",
            "Snapshots/DeleteSchedule",
            "Snapshots/AssignSchedule",
            "Backups/Create",
            "Backups/Restore",
            "Backups/Verify",
            "Backups/CancelJob",
            "Backups/RemoveSchedule",
            "Replications/Create",
            "Replications/Change",
            "Replications/Delete",
            "Replications/CloneStandby",
            "Replications/Switchover",
            "Cluster/TransferLeader",
            "Cluster/Snapshot",
            "Process/LogFilter",
            "LogFilters/Set",
        ],
    ),
    (
        RequiredAccess::Role(Role::Admin),
        &[
            "Cluster/AddNode",
            "Cluster/RemoveNode",
            "Cluster/ReplaceNode",
            "Cluster/EndRecovery",
            "Cluster/Backup",
            "Cluster/RotateSecret",
            "Cluster/SetName",
            "Cluster/Recover",
            "Nodes/SetWitness",
            "Cluster/AcknowledgeLoss",
            "Recovery/ConfirmOff",
            "Cluster/RemoveConsole",
            "VolumeKeys/Rewrap",
            "Backups/SetTarget",
            "Backups/RemoveTarget",
            "Backups/Delete",
            // Its retention deletes backups.
            "Backups/SetSchedule",
            "Hosts/Create",
            "Hosts/CreateWithOptions",
            "Hosts/SetNetworks",
            "Hosts/SetPolicy",
            "Hosts/SetAuthentication",
            "Hosts/GetConnection",
            "Hosts/EnableGateway",
            "Hosts/DisableGateway",
            "Replications/InvitePeer",
            "Replications/AddPeer",
            "Replications/ChangePeer",
            "Replications/RemovePeer",
            "Replications/Failover",
            "Replications/Demote",
            "Recovery/FreezePg",
            "Recovery/PromotePg",
            "Recovery/UnfreezePg",
            "Recovery/ResetDevice",
            "Topology/DiscardDevice",
            "Topology/KeepReplicas",
            "Insight/ChangeSettings",
            "Projects/Set",
            "Projects/Delete",
            "Projects/Assign",
            "Users/ListUsers",
            "Users/CreateUser",
            "Users/DeleteUser",
            "Users/CreateKey",
            "Users/ListKeys",
            "Users/DeleteKey",
            "Users/SetAccess",
            "Joining/CreateToken",
            "Joining/Invite",
            "Joining/ListTokens",
            "Joining/DeleteToken",
            "Joining/RotateAuthority",
            "Joining/DropAuthority",
            "Joining/Encrypt",
        ],
    ),
];

static ACCESS_BY_PATH: LazyLock<HashMap<&'static str, RequiredAccess>> = LazyLock::new(|| {
    TABLE.iter().flat_map(|(need, methods)| methods.iter().map(move |method| (*method, *need))).collect()
});

/// Returns who may call the method at `path`, such as `/pflex.v1.Admin/ListVolumes`; `None` for an unknown method.
pub fn required_access(path: &str) -> Option<RequiredAccess> {
    ACCESS_BY_PATH.get(path.strip_prefix("/pflex.v1.")?).copied()
}

/// The API methods that are missing from the table of required roles.
pub fn unlisted_methods() -> Vec<&'static str> {
    METHODS.iter().copied().filter(|method| !ACCESS_BY_PATH.contains_key(method)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_method_has_one_entry_and_every_entry_a_method() {
        assert_eq!(unlisted_methods(), [""; 0], "say in `TABLE` who may call these");
        let entries: Vec<&str> = TABLE.iter().flat_map(|(_, methods)| methods.iter().copied()).collect();
        assert_eq!(entries.len(), ACCESS_BY_PATH.len(), "a method is named twice");
        for entry in entries {
            assert!(METHODS.contains(&entry), "there is no method {entry}");
        }
    }

    #[test]
    fn a_path_finds_its_role() {
        assert_eq!(required_access("/pflex.v1.Admin/ListVolumes"), Some(RequiredAccess::Role(Role::Monitor)));
        assert_eq!(required_access("/pflex.v1.Admin/Nonsense"), None);
        assert_eq!(required_access("/other.v1.Admin/ListVolumes"), None);
        assert!(Role::Admin > Role::Operator && Role::Operator > Role::Monitor);
        for role in [Role::Monitor, Role::Operator, Role::Admin] {
            assert_eq!(Role::from_code(role.code()), Some(role));
            assert_eq!(Role::from_message(role.to_message()), Some(role));
        }
    }
}
