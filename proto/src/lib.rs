//! The contract between all processes: ids, sizes, frames, tokens, protobuf types. Nothing here does I/O.
//!
//! Reading order: [`ids`], [`geometry`], [`history_position`], [`pg`], [`rebuild_policy`], [`codec`], [`frame`],
//! [`data`], [`auth::io_token`], [`tree`], [`status`], [`dry_run`], [`auth::bearer`], [`auth::join_token`],
//! [`id_reference`], [`auth::roles`], [`pb`].

pub mod auth;
pub mod codec;
pub mod data;
pub mod dry_run;
pub mod frame;
pub mod geometry;
pub mod history_position;
pub mod id_reference;
pub mod ids;
pub mod pb;
pub mod pg;
pub mod rebuild_policy;
pub mod status;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod tree;
