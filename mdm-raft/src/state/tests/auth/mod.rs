//! Tests of users, credentials, certificate authorities and IO tokens.

pub(super) mod ca_and_join_tokens;
pub(super) mod io_tokens;
pub(super) mod rejected_tokens;
pub(super) mod secret_rotation;
pub(super) mod users;
