//! Credentials and permissions: bearer tokens, join tokens, IO tokens and roles.

pub mod bearer;
pub mod io_token;
pub mod join_token;
pub mod project_methods;
pub mod roles;
