//! How a dry run travels: as the real request, under the path `/dry-run/pflex.v1.Service/Method`.
//!
//! The leader answers with the refusal that the real request would get, or else with an empty message, and changes nothing.
//! The request needs no session.
//!
//! It is a path, and not a field or metadata, because an older MDM would ignore those and execute the request. It answers an
//! unknown path with UNIMPLEMENTED.

/// What precedes the path of the method.
pub const PREFIX: &str = "/dry-run";
