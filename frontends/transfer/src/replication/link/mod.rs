//! The link between the workers of two clusters: TLS, frames and messages.

pub(super) mod batch;
pub(super) mod connection;
pub(super) mod frame;
pub(super) mod message;
pub(super) mod tls;
