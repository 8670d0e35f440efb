//! Commands for users, credentials, certificate authorities and IO tokens.

pub(super) mod ca_and_join_tokens;
pub(super) mod io_token_secret_rotation;
pub(super) mod issue_io_tokens;
pub(super) mod logins_and_api_keys;
pub(super) mod token_rejection_counts;
pub(super) mod users_and_auth_requirement;
