//! The sockets of a data thread, to clients and to peers, and the wire format between peers.

pub(super) mod connection_table;
mod credits;
pub(super) mod remote_jobs;
pub(super) mod socket;
#[cfg(test)]
mod tests;
pub(super) mod wire;
