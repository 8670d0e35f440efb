//! The cluster as a whole.

use crate::mdm_read;

operations! {
    rename_cluster = Cluster.set_name(SetClusterNameRequest) -> SetClusterNameReply;
    change_settings = Insight.change_settings(ChangeSettingsRequest) -> SettingsReply;
    rotate_secret = Cluster.rotate_secret(RotateSecretRequest) -> RotateSecretReply;
    remove_console = Cluster.remove_console(RemoveConsoleRequest) -> RemoveConsoleReply;
}

operations! {
    idempotent:
    snapshot_metadata = Cluster.snapshot(SnapshotRequest) -> SnapshotReply;
    set_log_filter = LogFilters.set(ProcessLogFilterRequest) -> ProcessLogFilterReply;
}
