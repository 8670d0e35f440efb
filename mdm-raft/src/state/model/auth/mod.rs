//! Users, credentials, certificate authorities and IO tokens.

pub(super) mod ca_and_join_tokens;
pub(super) mod issued_io_tokens;
pub(super) mod token_rejection_counts;
pub(super) mod user;
