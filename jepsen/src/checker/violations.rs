//! The violations that the checkers report, each with the operations that prove it.

use std::fmt;

use crate::history::{Block, OperationId, Value};

/// A consistency violation in the recorded history of reads and writes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Finding {
    /// A read returned data that matches no single write: torn, from another block, or garbage.
    Broken {
        /// The affected block.
        block: Block,
        /// The read that returned the corrupt data.
        read: OperationId,
        /// A description of the data read.
        what: String,
    },
    /// A read returned a value that no write to this block could have stored before the read completed.
    NeverWritten {
        /// The affected block.
        block: Block,
        /// The read that returned the value.
        read: OperationId,
        /// The value read.
        value: Value,
    },
    /// A read of a value that had been overwritten before the read began.
    Stale {
        /// The affected block.
        block: Block,
        /// The read that returned the stale value.
        read: OperationId,
        /// The value read.
        value: Value,
        /// The acknowledged write that began after `value` took effect and completed before the read began.
        overwritten_by: OperationId,
    },
    /// The last read of the block is stale, so an acknowledged write is lost as far as the history shows.
    Lost {
        /// The affected block.
        block: Block,
        /// The last read of the block.
        read: OperationId,
        /// The value read.
        value: Value,
        /// The acknowledged write that is missing.
        write: OperationId,
    },
    /// No order of the operations explains all results.
    NotLinearizable {
        /// The affected block.
        block: Block,
        /// The first operation whose result cannot be explained.
        stuck: OperationId,
        /// A description of the block's possible values and the operations in flight at that point.
        state: String,
    },
    /// The linearizability search exceeded its limits. This is no evidence against the product; use fewer clients.
    Undecided {
        /// The affected block.
        block: Block,
        /// The operation at which the linearizability search gave up.
        at: OperationId,
    },
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Broken { block, read, what } => write!(f, "block {}: read {} found {what}", block.0, read.0),
            Self::NeverWritten { block, read, value } => {
                write!(f, "block {}: read {} found value {value}, which was never written there", block.0, read.0)
            }
            Self::Stale { block, read, value, overwritten_by } => write!(
                f,
                "block {}: read {} found value {value}, stale: write {} had overwritten it",
                block.0, read.0, overwritten_by.0
            ),
            Self::Lost { block, read, value, write } => write!(
                f,
                "block {}: acknowledged write {} is lost: the last read, {}, found the older value {value}",
                block.0, write.0, read.0
            ),
            Self::NotLinearizable { block, stuck, state } => {
                write!(
                    f,
                    "block {}: not linearizable: no order of operations explains the result of operation {}; {state}",
                    block.0, stuck.0
                )
            }
            Self::Undecided { block, at } => {
                write!(f, "block {}: undecided: too many possible orders at operation {}", block.0, at.0)
            }
        }
    }
}
