//! The wire form of a dry run: the real request, sent to the path `/dry-run/pflex.v1.Service/Method`.
//!
//! The leader replies with the error that the real request would get, or else with an empty message, and changes
//! nothing. The request needs no session.
//!
//! The marker is in the path because an older MDM would ignore a field or metadata and execute the request, whereas it
//! answers an unknown path with UNIMPLEMENTED.

/// The prefix of a gRPC method's path that asks the MDM to validate the request without applying it.
pub const PREFIX: &str = "/dry-run";
