//! A client that finds the MDM leader and follows it.
//!
//! [`MdmClient::read`] is for calls that change nothing: any failure is retried elsewhere until the deadline.
//! [`MdmClient::write`] is for calls that do: each gets one [`RequestId`], the same on every retry, so that the MDM
//! executes it once however often it arrives (safety rule S17).

pub(crate) mod backoff;
mod call_metadata;
mod client;
mod error;
mod exactly_once_session;
mod plaintext_secret_guard;
mod retry_policy;
mod rollback_detection;

pub use call_metadata::Connection;
pub use client::{CallTimeouts, LeaderSearch, MdmClient, load_members};
pub use error::MdmError;
pub use pflex_proto::pb::RequestId;
