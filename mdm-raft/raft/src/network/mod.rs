//! The network between members: a tonic client and server on the Raft port.
//!
//! Each request names the cluster, and the member id and store uuid of both ends. The server refuses a request that is
//! addressed to another store, or whose sender's store differs from the one in the membership (safety rule S18). Every
//! call has a deadline. Replication is one long-lived stream with a deadline for each response (`append_stream`).
//! Heartbeats, replication and snapshots use separate connections, so that a large message never delays a small one.

mod append_deadline;
mod append_stream;
mod client;
pub mod fault_injection;
pub(crate) mod leader_check;
pub(crate) mod leader_streams;
pub(crate) mod link_probes;
pub(crate) mod quorum_contact;
pub(crate) mod relayed_calls;
pub(crate) mod removal;
mod server;
pub(super) mod succession;
pub(crate) mod vote_guard;

use std::time::Duration;

pub(super) use client::PeerFactory;
pub(super) use server::PeerService;

/// The maximum bytes of Raft log entries in one append request. A larger entry is sent alone.
pub(super) const APPEND_PAYLOAD_BYTES: usize = 1 << 20;
/// The largest Raft command: with its envelope it must pass `MESSAGE_BYTES`.
pub(super) const COMMAND_BYTES: usize = 4 << 20;
/// The largest message either side decodes; tonic's own limit of 4 MiB is too near to the largest command.
const MESSAGE_BYTES: usize = 8 << 20;
/// Bytes of a Raft snapshot in one message.
const SNAPSHOT_PART_BYTES: usize = 1 << 20;

/// The first deadline of an append with entries. It is longer than openraft's (one heartbeat interval) because the
/// response waits for the follower's sync, and a slow disk should not make the leader resend everything.
const APPEND_DEADLINE: Duration = Duration::from_secs(1);
const CONNECT_DEADLINE: Duration = Duration::from_millis(300);
/// Longest wait between two messages of a Raft snapshot.
const SNAPSHOT_IDLE: Duration = Duration::from_secs(10);
/// The deadline for serving a Raft peer's request, in case that peer has gone away.
const SERVE_DEADLINE: Duration = Duration::from_secs(10);
