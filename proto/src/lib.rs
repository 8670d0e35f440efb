//! The contract between all processes: ids, sizes, frames, tokens, protobuf types. Nothing here does I/O.
//!
//! Reading order: [`ids`], [`sizes_and_chunk_to_pg`], [`mdm_history_position`], [`pg_config`], [`rebuild_policy`],
//! [`codec`], [`frame`], [`data`], [`auth::io_token`], [`layer_tree`], [`grpc_error_status`], [`dry_run_path_prefix`],
//! [`auth::bearer`], [`auth::join_token`], [`id_in_place_of_name`], [`auth::rules`], [`network`], [`powerflex_ids`],
//! [`nvme`], [`pb`].

mod alerts;
pub mod auth;
pub mod codec;
pub mod data;
mod device_metadata;
mod disk_health;
pub mod dry_run_path_prefix;
mod erasure;
pub mod frame;
#[cfg(feature = "grpc")]
pub mod grpc_error_status;
pub mod health;
pub mod id_in_place_of_name;
pub mod ids;
pub mod internal_volume;
pub mod layer_tree;
mod link_state;
pub mod mdm_history_position;
#[cfg(any(test, feature = "testing"))]
pub mod near_wrap;
pub mod network;
mod nodes;
pub mod nvme;
pub mod pb;
pub mod pg_config;
pub mod powerflex_ids;
pub mod rebuild_policy;
#[cfg(feature = "grpc")]
pub mod rpc;
pub mod sizes_and_chunk_to_pg;
mod spelled;
#[cfg(any(test, feature = "testing"))]
pub mod test_seed;
