//! The history: client invocations, their completions and injected faults, in one total order.
//!
//! An operation is an `Invoke`, recorded before the first byte of its request is sent, and at most one completion,
//! recorded after the last byte of its reply arrived. The recorded interval therefore contains the real one, so a
//! checker that relies on event order has no false positives. The order is that of the list; timestamps do not affect
//! it.

mod recorder;
mod stall;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use recorder::{Recorder, load};
pub use stall::{Stall, stall};

/// Identifies an operation. Assigned in invocation order, and unique within a history.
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
    /// A block that was never written: zeros.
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

/// The operation that a client invokes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// Read the whole block.
    Read,
    /// Write the whole block.
    Write(Value),
}

/// The data that a read returned.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Content {
    /// The complete data of one write to this block.
    Whole(Value),
    /// A description of anything else: a mix of writes, another block's data, or bytes that were never written.
    Broken(String),
}

/// The kinds of events in a test run's recorded history.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum What {
    /// An operation is about to be sent.
    Invoke {
        /// The operation's id.
        op: OperationId,
        /// The logical process that invokes the operation.
        process: ProcessId,
        /// The block accessed.
        block: Block,
        /// Whether it is a read or a write, and the value written.
        action: Action,
    },
    /// The operation succeeded.
    Ok {
        /// The operation's id.
        op: OperationId,
        /// The data that a read returned; `None` for a write.
        content: Option<Content>,
    },
    /// The operation failed, and certainly has no effect.
    Fail {
        /// The operation's id.
        op: OperationId,
        /// The error that the client got.
        why: String,
    },
    /// The operation may have taken effect, may do so later, or never.
    Unknown {
        /// The operation's id.
        op: OperationId,
        /// The error that the client got.
        why: String,
    },
    /// A fault was injected or healed, or the harness noted progress.
    Fault {
        /// A human-readable description.
        text: String,
    },
}

/// One event of a test run's recorded history, stored as one JSON line.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Event {
    /// Monotonic time since the run began.
    pub at_us: u64,
    /// The event itself.
    #[serde(flatten)]
    pub what: What,
}
