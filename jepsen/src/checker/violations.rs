//! The consistency violations that the Jepsen checkers report, each with the operations that prove it.

use std::fmt;

use crate::history::{Block, OperationId, Value};

/// A consistency violation in the recorded history of reads and writes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Finding {
    /// A read returned data that matches no single write: torn, from another block, or garbage.
    Broken {
        /// The block from which a read returned torn, misplaced or garbage data.
        block: Block,
        /// The read that returned the corrupt data.
        read: OperationId,
        /// A description of the torn, misplaced or garbage data that the read returned.
        what: String,
    },
    /// A read returned a value that no write to this block could have stored before the read completed.
    NeverWritten {
        /// The block from which a read returned a value that had not been written to it.
        block: Block,
        /// The read that returned a value that had not been written to its block.
        read: OperationId,
        /// The value that the read returned although no write could have stored it by then.
        value: Value,
    },
    /// A read of a value that had been overwritten before the read began.
    Stale {
        /// The block from which a read returned a value that had already been overwritten.
        block: Block,
        /// The read that returned the stale value.
        read: OperationId,
        /// The already overwritten value that the stale read returned.
        value: Value,
        /// The acknowledged write that began after `value` took effect and completed before the read began.
        overwritten_by: OperationId,
    },
    /// The last read of the block is stale, so an acknowledged write is lost as far as the history shows.
    Lost {
        /// The block that lost an acknowledged write.
        block: Block,
        /// The block's last read in the history, which shows that an acknowledged write was lost.
        read: OperationId,
        /// The older value that the block's last read returned instead of the lost write's.
        value: Value,
        /// The acknowledged write that was lost: the block's last read returned an older value.
        write: OperationId,
    },
    /// No sequential order of a block's reads and writes explains all their results.
    NotLinearizable {
        /// The block whose history of reads and writes is not linearizable.
        block: Block,
        /// A read whose result no linearization of the block's history explains.
        stuck: OperationId,
        /// The operations that force two values into both orders.
        state: String,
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
        }
    }
}
