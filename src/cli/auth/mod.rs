//! Commands for users, logins, API keys and IO tokens.

pub(super) mod api_key;
pub(super) mod io_token;
pub(super) mod login;
pub(super) mod user;
