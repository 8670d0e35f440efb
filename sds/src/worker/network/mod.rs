//! The sockets of a data thread, to clients and to peers.

pub(super) mod connection_table;
pub(super) mod connection_tasks;
pub(super) mod credits;
pub(super) mod handshake;
#[cfg(test)]
mod tests;
