//! Reads of one replica, by which an operator judges replicas that differ.
//!
//! Any in-sync replica answers from its own disk. Such a read is authorised like any other, but is not ordered with
//! writes, and repairs nothing.

use super::AllocationReply;
use crate::wire_fields;

/// The first data protocol version that supports reads of one replica.
pub const REPLICA_READS_SINCE: u16 = 8;
/// Separates a volume from a server in the name of the NBD export that shows that server's replicas.
pub const REPLICAS_OF: &str = "/replicas-of/";

/// The reply to a read of one replica. An empty payload stands for zeros.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReplicaReadReply {
    /// CRC32C of the payload.
    pub checksum: u32,
    /// The blocks of the chunk that are sealed. No replica has them, so they are zeros here, and need an ordinary read.
    pub sealed: AllocationReply,
}
wire_fields!(ReplicaReadReply { checksum, sealed });
