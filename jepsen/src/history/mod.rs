//! The history: client invocations, their completions and injected faults, in one total order.
//!
//! An operation is an `Invoke`, recorded before the first byte of its request is sent, and at most one completion,
//! recorded after the last byte of its reply arrived. The recorded interval therefore contains the real one, so a
//! checker that relies on event order has no false positives. The order is that of the list; timestamps do not affect
//! it.

mod stall;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use stall::{Stall, stall};

/// Identifies a read or write in a Jepsen history. Assigned in invocation order, and unique within the history.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct OperationId(pub u64);

/// A logical process in Jepsen's sense: a sequence of non-overlapping operations. After an operation with an unknown
/// outcome, a client continues under a new id, because that operation may still be in flight.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct ProcessId(pub u32);

/// A block of the test workload, counted from 0. The workload maps it to a volume offset.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Block(pub u64);

/// The value that a write stores in a block. Unique within a run, so a read identifies the write that it saw.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Value(pub u64);

/// The size of each client's value range: enough for days, and readable, since client 3's 17th write is 3000000017.
const VALUES_PER_CLIENT: u64 = 1_000_000_000;

impl Value {
    /// The value of a test block that was never written and so reads as zeros.
    pub const INITIAL: Self = Self(0);

    /// Returns the unique value that a client stores in its `count`th write; both count from 1.
    pub fn for_client(client: u64, count: u64) -> Self {
        debug_assert!(client > 0 && count < VALUES_PER_CLIENT, "the value would be in another client's range");
        Self(client * VALUES_PER_CLIENT + count)
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::INITIAL => f.write_str("zeros"),
            Self(value) => write!(f, "{}.{}", value / VALUES_PER_CLIENT, value % VALUES_PER_CLIENT),
        }
    }
}

/// The read or write that a client of the Jepsen workload invokes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// A test client reads one whole block.
    Read,
    /// A test client overwrites one whole block with this value.
    Write(Value),
}

/// What a test client's read found in a block: one write's complete data, or corrupt data.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Content {
    /// The read returned the complete, untorn data of one write to this block.
    Whole(Value),
    /// A description of anything else: a mix of writes, another block's data, or bytes that were never written.
    Broken(String),
}

/// The kinds of events in a test run's recorded history.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum What {
    /// History event: a test client is about to send a read or write.
    Invoke {
        /// The id of the read or write being invoked, which its completion event repeats.
        op: OperationId,
        /// The logical Jepsen process (a test client) that invokes the read or write.
        process: ProcessId,
        /// The test workload's block that the invoked operation reads or writes.
        block: Block,
        /// Whether the invoked operation is a read or a write, and the value written.
        action: Action,
    },
    /// History event: a test client's read or write succeeded.
    Ok {
        /// The id, from its invocation event, of the read or write that succeeded.
        op: OperationId,
        /// The data that the test client's successful read returned; `None` for a write.
        content: Option<Content>,
    },
    /// History event: a test client's operation failed, and certainly has no effect.
    Fail {
        /// The id, from its invocation event, of the operation that failed without effect.
        op: OperationId,
        /// The error that the test client got for the operation that failed without effect.
        why: String,
    },
    /// History event: a test client's operation may have taken effect, may do so later, or never.
    Unknown {
        /// The id, from its invocation event, of the operation whose outcome is unknown.
        op: OperationId,
        /// The error that left the test client not knowing whether its operation took effect.
        why: String,
    },
    /// History event: the test harness injected or healed a fault, or noted its progress.
    Fault {
        /// A human-readable description of the injected or healed fault, or of the test's progress.
        text: String,
    },
}

/// One event of a test run's recorded history, stored as one JSON line.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Event {
    /// When the history event was recorded, in monotonic time since the Jepsen test run began.
    pub at_us: u64,
    /// What the history event records: an operation's invocation or completion, or a fault.
    #[serde(flatten)]
    pub what: What,
}
