//! Commands for users, logins, API keys and IO tokens.

pub(super) mod api_key;
pub(super) mod list_and_audit_io_tokens;
pub(super) mod login;
pub(super) mod user;
