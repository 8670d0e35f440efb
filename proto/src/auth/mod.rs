//! Credentials and permissions: bearer tokens, join tokens, IO tokens, roles, and the rules of methods.

pub mod bearer;
pub mod io_token;
pub mod join_token;
pub mod roles;
pub mod rules;
