//! The consistency checkers. They read only the history, and know nothing about the product.
//!
//! [`pair_operations`] pairs invocations with completions, and reports reads that no order can explain: torn blocks and
//! values that were never written. [`stale_reads`] reports stale reads and lost acknowledged writes, each with the
//! write that proves it. [`linearizability`] is the full linearizability check. The first two give fast, readable
//! diagnoses of histories that are not linearizable.
//!
//! Each block is checked separately, because linearizability is a local property (Herlihy and Wing 1990, theorem 1).
//! All checks take O(n log n) time, however many operations overlap.

pub(crate) mod crash_consistency;
mod linearizability;
mod pair_operations;
mod stale_reads;
mod violations;

#[cfg(test)]
mod tests;

pub use pair_operations::{HistoryError, Operation, Outcome};
pub use violations::Finding;

use crate::history::{Action, Event};

/// The violations and statistics from checking a Jepsen test's history of reads and writes.
#[derive(Debug, Default)]
pub struct Report {
    /// The violations found; empty if the history is linearizable.
    pub findings: Vec<Finding>,
    /// The number of reads and writes invoked in the checked Jepsen history.
    pub operations: usize,
    /// The number of successful reads in the checked Jepsen history.
    pub reads: usize,
    /// The number of acknowledged writes in the checked Jepsen history.
    pub writes: usize,
    /// The number of writes in the checked Jepsen history that may or may not have taken effect.
    pub unknown: usize,
    /// The number of reads and writes in the checked Jepsen history that failed and certainly had no effect.
    pub failed: usize,
    /// The highest latency of a successful read or write in the checked Jepsen history.
    pub longest_us: u64,
}

/// Runs all checkers on a history.
///
/// # Errors
/// If the history is malformed, such as a completion without an invocation.
pub fn check(events: &[Event]) -> Result<Report, HistoryError> {
    let all = pair_operations::pair(events)?;
    let mut report = Report { operations: all.len(), ..Report::default() };
    for operation in &all {
        match (&operation.outcome, operation.action) {
            (Outcome::Ok(_), Action::Read) => report.reads += 1,
            (Outcome::Ok(_), Action::Write(_)) => report.writes += 1,
            (Outcome::Unknown, Action::Write(_)) => report.unknown += 1,
            (Outcome::Unknown, Action::Read) | (Outcome::Fail, _) => report.failed += 1,
        }
        if let Outcome::Ok(_) = operation.outcome {
            report.longest_us = report.longest_us.max(operation.took_us);
        }
    }
    for block in pair_operations::by_block(all) {
        let (register, mut broken) = pair_operations::register_history(block);
        report.findings.append(&mut broken);
        report.findings.extend(stale_reads::check(&register));
        report.findings.extend(linearizability::check(&register).err());
    }
    Ok(report)
}
