//! The path of a client request: admission, the pending requests, and the reads and writes of the store.

pub(super) mod client_sessions;
pub(super) mod pending_requests;
pub(super) mod store_conversions;
pub(super) mod store_reads;
pub(super) mod store_writes;
pub(super) mod submit_and_reply;
pub(super) mod token_usage;
pub(super) mod trace_spans;
pub(super) mod zero_chunk_query;
