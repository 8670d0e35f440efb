//! Authentication of API callers and of processes that join the cluster.

pub(super) mod authenticate_bearer_token;
pub(super) mod join_token_and_ca_queries;
