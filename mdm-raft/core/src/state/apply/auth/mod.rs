//! Commands for users, credentials, certificate authorities and IO tokens.

mod access;
mod ca;
mod grace;
pub(super) mod io_tokens;
pub(super) mod joining;
pub(super) mod secret_rotation;
pub(super) mod token_rejections;
