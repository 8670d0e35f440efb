//! Commands for users, credentials, certificate authorities and IO tokens.

pub(super) mod ca_and_join_tokens;
pub(super) mod io_token;
pub(super) mod logins_and_api_keys;
pub(super) mod rejected_tokens;
pub(super) mod secret_rotation;
pub(super) mod user;
