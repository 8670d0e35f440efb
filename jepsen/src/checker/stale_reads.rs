//! Finds stale reads and lost writes. A read is stale if an acknowledged write began after the value
//! read had taken effect, and completed before the read began.
//!
//! This catches most violations that [`super::linearizability`] catches, but it does not stop at the first one, and it
//! names the write that proves each.

use std::collections::HashMap;

use super::{
    pair_operations::{Entry, Position, Register, Step},
    violations::Finding,
};
use crate::history::Value;

/// Maximum stale reads reported per block; more would only be noise.
const MAX_FINDINGS: usize = 5;

/// Finds stale reads. If the last read of the block is stale, also reports a lost write.
pub(super) fn check(register: &Register) -> Vec<Finding> {
    let block = register.block;
    let (mut writes, mut reads): (Vec<&Entry>, Vec<&Entry>) =
        register.entries.iter().partition(|entry| matches!(entry.step, Step::Write(_)));
    let end_of = effective_by(register);
    writes.retain(|write| write.acknowledged);
    writes.sort_by_key(|write| write.end);
    // For each prefix of the writes in completion order, the write that began last: it is the most likely to prove a
    // read stale.
    let mut latest: Vec<&Entry> = Vec::new();
    for write in &writes {
        latest.push(latest.last().copied().filter(|last| last.start > write.start).unwrap_or(write));
    }
    reads.sort_by_key(|read| read.start);
    let witness = |read: &Entry| {
        let ended = writes.partition_point(|write| write.end < read.start);
        let write = *latest[..ended].last()?;
        // A block's initial value (zeros) has no write in the history, and precedes all writes.
        let overwritten = end_of.get(&read.step.value()).is_none_or(|end| *end < write.start);
        (overwritten && write.step.value() != read.step.value()).then_some(write)
    };
    let stale = reads.iter().filter_map(|read| witness(read).map(|write| (*read, write)));
    let mut findings: Vec<_> = stale
        .take(MAX_FINDINGS)
        .map(|(read, write)| Finding::Stale {
            block,
            read: read.op,
            value: read.step.value(),
            overwritten_by: write.op,
        })
        .collect();
    if let Some(last) = reads.last()
        && let Some(write) = witness(last)
    {
        findings.push(Finding::Lost { block, read: last.op, value: last.step.value(), write: write.op });
    }
    findings
}

/// Returns when each write has certainly taken effect: at its completion, or that of an earlier read that saw it.
fn effective_by(register: &Register) -> HashMap<Value, Position> {
    let mut ends = HashMap::new();
    for entry in register.entries.iter().filter(|entry| entry.step.value() != Value::INITIAL) {
        let end = ends.entry(entry.step.value()).or_insert(entry.end);
        *end = entry.end.min(*end);
    }
    ends
}
