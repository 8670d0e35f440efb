//! The messages by which a device reports its load. They have no replies, and no safety rule depends on them.

use crate::wire_fields;

/// The first data protocol version that supports [`Pause`] and [`Progress`].
pub const FLOW_CONTROL_SINCE: u16 = 7;

/// Asks the receiver to start no background IO (backups, restores, replication, volume moves) at this device.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Pause {
    /// How long the pause lasts at most; 0 ends it.
    pub milliseconds: u16,
}
wire_fields!(Pause { milliseconds });

/// Sent on a replication link that has work, in order with its messages, to tell a busy replica from a failed one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Progress {
    /// The sender's clock. Opaque to the receiver, which echoes it. From version 8 on, 0 asks for no report in return.
    pub sent_at: u64,
    /// The newest `sent_at` of the receiver before which the sender has handled all messages and made them durable.
    pub finished: u64,
    /// Whether the sender receives data on this link, and its disk completes changes.
    pub is_working: bool,
}
wire_fields!(Progress { sent_at, finished, is_working });
