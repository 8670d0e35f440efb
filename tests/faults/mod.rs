//! Safety and liveness while processes, disks and links fail.

mod boot_disks;
mod chaos;
mod client_partition;
mod damaged_metadata;
mod disks;
mod disturbances;
mod full_pool;
mod gray_failures;
mod linearizability;
mod mdm_outage;
mod moved_disks;
mod restarts;
mod slow_failures;
mod writeback;
