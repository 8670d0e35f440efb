//! Pairs events into operations, and reduces the operations of a block to a register history.

use std::collections::{BTreeMap, HashMap};

use super::violations::Finding;
use crate::history::{Action, Block, Content, Event, OperationId, Value, What};

/// The index of an event in the recorded history; the only notion of time that the consistency checkers use.
pub(super) type Position = usize;

/// Why a recorded history of operations is malformed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum HistoryError {
    /// The Jepsen history records the completion of an operation that was never invoked.
    #[error("operation {} ends at event {at} without having begun", .op.0)]
    NeverBegun {
        /// The read or write whose completion is in the Jepsen history without its invocation.
        op: OperationId,
        /// The index in the Jepsen history of the completion event that has no invocation.
        at: usize,
    },
    /// The Jepsen history records the invocation or completion of one operation twice.
    #[error("operation {} begins or ends a second time at event {at}", .op.0)]
    Twice {
        /// The read or write that the Jepsen history records twice.
        op: OperationId,
        /// The index of the duplicate event in the malformed Jepsen history.
        at: usize,
    },
    /// The Jepsen history has two writes of the same value, which a read could not tell apart.
    #[error("operation {} writes value {value} a second time", .op.0)]
    SameValue {
        /// The second of two writes in the Jepsen history that wrote the same value.
        op: OperationId,
        /// The value that two writes in the Jepsen history share, although each must be unique.
        value: Value,
    },
}

/// How a read or write in the Jepsen history ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The recorded read or write succeeded; a read carries the content that it returned.
    Ok(Option<Content>),
    /// The recorded read or write failed and certainly had no effect.
    Fail,
    /// The operation may have taken effect, or may do so later. Includes operations without a completion.
    Unknown,
}

/// One read or write in the recorded history.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation {
    /// The id of this read or write in the Jepsen history.
    pub op: OperationId,
    /// The test workload's block that this operation read or wrote.
    pub block: Block,
    /// Whether the recorded operation is a read or a write, and the value written.
    pub action: Action,
    /// The index in the Jepsen history of this operation's invocation event.
    pub start: usize,
    /// The index in the Jepsen history of this operation's completion; `usize::MAX` if the outcome is unknown.
    pub end: usize,
    /// Whether the recorded read or write succeeded, failed or has an unknown outcome.
    pub outcome: Outcome,
    /// The latency of the recorded read or write, from invocation to completion.
    pub took_us: u64,
}

/// Pairs the Jepsen history's invocations with their completions. Returns the operations in invocation order.
pub(super) fn pair(events: &[Event]) -> Result<Vec<Operation>, HistoryError> {
    let mut all: Vec<Operation> = Vec::new();
    let mut index: HashMap<OperationId, usize> = HashMap::new();
    for (at, event) in events.iter().enumerate() {
        let (op, outcome) = match &event.what {
            What::Invoke { op, block, action, .. } => {
                if index.insert(*op, all.len()).is_some() {
                    return Err(HistoryError::Twice { op: *op, at });
                }
                // `took_us` holds the invocation time until the completion is seen.
                all.push(Operation {
                    op: *op,
                    block: *block,
                    action: *action,
                    start: at,
                    end: Position::MAX,
                    outcome: Outcome::Unknown,
                    took_us: event.at_us,
                });
                continue;
            }
            What::Ok { op, content } => (op, Outcome::Ok(content.clone())),
            What::Fail { op, .. } => (op, Outcome::Fail),
            What::Unknown { op, .. } => (op, Outcome::Unknown),
            What::Fault { .. } => continue,
        };
        let operation =
            index.get(op).map(|position| &mut all[*position]).ok_or(HistoryError::NeverBegun { op: *op, at })?;
        if operation.end != Position::MAX {
            return Err(HistoryError::Twice { op: *op, at });
        }
        operation.took_us = event.at_us.saturating_sub(operation.took_us);
        operation.end = at;
        operation.outcome = outcome;
    }
    let mut values = HashMap::new();
    for operation in &mut all {
        if let Action::Write(value) = operation.action
            && values.insert(value, operation.op).is_some()
        {
            return Err(HistoryError::SameValue { op: operation.op, value });
        }
        if operation.outcome == Outcome::Unknown {
            operation.end = Position::MAX;
        }
    }
    Ok(all)
}

pub(super) fn by_block(all: Vec<Operation>) -> Vec<Vec<Operation>> {
    let mut blocks: BTreeMap<Block, Vec<Operation>> = BTreeMap::new();
    for operation in all {
        blocks.entry(operation.block).or_default().push(operation);
    }
    blocks.into_values().collect()
}

/// A read or write of one block, modelled as a register for the linearizability check, with its value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Step {
    Read(Value),
    Write(Value),
}

impl Step {
    /// Returns the value read or written.
    pub(super) const fn value(self) -> Value {
        match self {
            Self::Read(value) | Self::Write(value) => value,
        }
    }
}

/// A read or write of one block that the linearizability check must place in order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Entry {
    pub(super) op: OperationId,
    pub(super) step: Step,
    pub(super) start: Position,
    /// The index of the operation's completion event. For a write of unknown outcome, that of the first read that saw
    /// it.
    pub(super) end: Position,
    /// Whether the client got a success reply. Always true for reads.
    pub(super) acknowledged: bool,
}

/// The operations of one block that must be linearised.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Register {
    pub(super) block: Block,
    /// The block's reads and writes, in invocation order.
    pub(super) entries: Vec<Entry>,
}

/// Builds the register history of one block, and returns impossible reads as findings. Omits failed operations, and
/// unknown writes that no read saw: values are unique, so those writes cannot affect linearizability.
pub(super) fn register_history(operations: Vec<Operation>) -> (Register, Vec<Finding>) {
    let block = operations.first().map_or(Block(0), |operation| operation.block);
    let began: HashMap<Value, Position> = operations
        .iter()
        .filter_map(|operation| match (operation.action, &operation.outcome) {
            (Action::Write(_), Outcome::Fail) | (Action::Read, _) => None,
            (Action::Write(value), Outcome::Ok(_) | Outcome::Unknown) => Some((value, operation.start)),
        })
        .collect();
    let mut findings = Vec::new();
    let mut entries = Vec::new();
    let mut first_seen: HashMap<Value, Position> = HashMap::new();
    for operation in &operations {
        let Operation { op, start, end, .. } = *operation;
        let (Action::Read, Outcome::Ok(content)) = (operation.action, &operation.outcome) else { continue };
        let value = match content {
            Some(Content::Whole(value)) => *value,
            Some(Content::Broken(what)) => {
                findings.push(Finding::Broken { block, read: op, what: what.clone() });
                continue;
            }
            None => continue,
        };
        if value != Value::INITIAL && began.get(&value).is_none_or(|began| *began > end) {
            findings.push(Finding::NeverWritten { block, read: op, value });
            continue;
        }
        let seen = first_seen.entry(value).or_insert(end);
        *seen = end.min(*seen);
        entries.push(Entry { op, step: Step::Read(value), start, end, acknowledged: true });
    }
    for operation in &operations {
        let Operation { op, start, .. } = *operation;
        let Action::Write(value) = operation.action else { continue };
        let (end, acknowledged) = match (&operation.outcome, first_seen.get(&value)) {
            (Outcome::Ok(_), _) => (operation.end, true),
            (Outcome::Unknown, Some(seen)) => (*seen, false),
            (Outcome::Unknown, None) | (Outcome::Fail, _) => continue,
        };
        entries.push(Entry { op, step: Step::Write(value), start, end, acknowledged });
    }
    entries.sort_by_key(|entry| entry.start);
    (Register { block, entries }, findings)
}
