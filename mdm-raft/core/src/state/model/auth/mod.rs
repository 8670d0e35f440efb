//! Users, credentials, certificate authorities and IO tokens.

pub(super) mod io_tokens;
pub(super) mod joining;
pub(super) mod token_rejections;
pub(super) mod user;
