//! The sockets of a data thread, to clients and to peers, and the wire format between peers.

pub(super) mod connection_table;
pub(super) mod connection_tasks;
pub(super) mod credits;
pub(super) mod remote_jobs;
#[cfg(test)]
mod tests;
pub(super) mod wire;
