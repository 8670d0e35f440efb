//! Users, credentials, certificate authorities and IO tokens.

pub(super) mod ca;
pub(super) mod io_token;
pub(super) mod rejected_tokens;
pub(super) mod user;
