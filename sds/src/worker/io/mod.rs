//! The path of a client request: admission, its head layer, its wait for a barrier or for space, and the reply.

mod absent_holders;
pub(super) mod admission;
pub(super) mod candidate_query;
pub(super) mod gate;
pub(super) mod heads;
pub(super) mod pending_requests;
mod replica_reads;
pub(super) mod requests;
pub(super) mod space;
pub(super) mod stalled_pgs;
pub(super) mod token_usage;
pub(super) mod trace_spans;
pub(super) mod zero_chunk_query;
