//! The contract between all processes: ids, sizes, frames, tokens, protobuf types. Nothing here does I/O.
//!
//! Reading order: [`ids`], [`geometry`], [`followed`], [`pg`], [`rebuild`], [`codec`], [`frame`], [`data`], [`token`],
//! [`tree`], [`status`], [`dry_run`], [`bearer`], [`join_token`], [`reference`](mod@reference), [`roles`], [`pb`].

pub mod bearer;
pub mod codec;
pub mod data;
pub mod dry_run;
pub mod followed;
pub mod frame;
pub mod geometry;
pub mod ids;
pub mod join_token;
pub mod pb;
pub mod pg;
pub mod rebuild;
pub mod reference;
pub mod roles;
pub mod status;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod token;
pub mod tree;
