//! Safety and liveness while processes, disks and links fail.

mod chaos;
mod client_partition;
mod disks;
mod disturbances;
mod full_pool;
mod gray_failures;
mod linearizability;
mod mdm_outage;
mod writeback;
