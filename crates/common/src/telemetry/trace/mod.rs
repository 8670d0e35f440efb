//! Distributed tracing: which request causes which, and how long each part took.
//!
//! A [`Context`] is propagated through gRPC metadata, through the data plane's frame header, and from task to task.
//! An [`ActiveSpan`] is only a few numbers until it ends. Only then is it decided whether to export it
//! ([`should_export`]): if its trace was sampled, or it was slow or failed. So an unexported span costs two clock reads
//! and no allocation, and an unexpectedly slow request can still be investigated. Spans whose times are known only
//! afterwards, such as the steps of the Raft log, are submitted with [`export_span`].
//!
//! Spans of the `tracing` crate are not exported: they must be sampled when they begin, and cost a microsecond even if
//! unsampled.

mod context;
mod sampler;
mod span;

pub use context::{Context, TraceId};
pub use sampler::Sampler;
pub use span::{ActiveSpan, FinishedSpan, Kind, export_span, is_enabled, should_export};
pub(super) use span::{Sink, install};
