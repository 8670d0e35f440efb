//! The path of a client request: admission, the pending requests, and the reads and writes of the store.

pub(super) mod candidate_query;
pub(super) mod client_request_admission;
pub(super) mod in_flight_requests;
pub(super) mod pending_requests;
pub(super) mod stalled_pgs;
pub(super) mod store_conversions_and_diffs;
pub(super) mod store_reads;
pub(super) mod submit_replicated_changes;
pub(super) mod token_usage;
pub(super) mod trace_spans;
pub(super) mod zero_chunk_query;
