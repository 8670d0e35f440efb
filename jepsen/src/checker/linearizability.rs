//! The linearizability check for one register, in O(n log n) time for any number of concurrent operations.
//!
//! Written values are unique, so each read names its write, and no search is needed (Gibbons and Korach 1997, "Testing
//! shared memories"). In any valid order, a write and the reads of its value are adjacent: they form a *zone*. One zone
//! must precede another if any of its operations completed before any of the other's began. A history is linearizable
//! exactly if no read completed before its write began, which [`super::pair_operations`] checks, and no two zones must
//! each precede the other. Longer cycles need no check: in any cycle, the zone with the earliest completion must also
//! precede its own predecessor.

use std::collections::HashMap;

use super::{
    pair_operations::{Entry, Position, Register, Step},
    violations::Finding,
};
use crate::history::Value;

/// A write and the reads that saw it.
#[derive(Clone, Copy)]
struct Zone<'a> {
    value: Value,
    /// The operation that completed first; `None` for the initial value, which precedes every operation.
    first_completed: Option<&'a Entry>,
    /// The latest invocation.
    last_start: Position,
}

impl Zone<'_> {
    /// Returns the earliest completion. `None` orders before every position.
    fn first_end(&self) -> Option<Position> {
        self.first_completed.map(|entry| entry.end)
    }

    fn must_precede(&self, other: &Self) -> bool {
        self.first_end() < Some(other.last_start)
    }
}

/// Checks that the operations of one block are linearizable.
pub(super) fn check(register: &Register) -> Result<(), Finding> {
    let zones = zones(register);
    // For each prefix of the zones, the one that began an operation last. If a zone must precede any in the prefix, it
    // must precede that one.
    let mut latest: Vec<&Zone<'_>> = Vec::with_capacity(zones.len());
    for (index, zone) in zones.iter().enumerate() {
        let predecessors = zones[..index].partition_point(|earlier| earlier.must_precede(zone));
        if let Some(earlier) = latest[..predecessors].last()
            && zone.must_precede(earlier)
        {
            return Err(describe(register, earlier, zone));
        }
        latest.push(latest.last().copied().filter(|last| last.last_start > zone.last_start).unwrap_or(zone));
    }
    Ok(())
}

/// Returns the zones in the order of their earliest completions.
fn zones(register: &Register) -> Vec<Zone<'_>> {
    let mut zones: HashMap<Value, Zone<'_>> = HashMap::new();
    for entry in &register.entries {
        let value = entry.step.value();
        let first_completed = (value != Value::INITIAL).then_some(entry);
        let zone = zones.entry(value).or_insert(Zone { value, first_completed, last_start: entry.start });
        zone.last_start = zone.last_start.max(entry.start);
        // A write of unknown outcome ends with the first read that saw it. The read is the better witness.
        if zone.first_completed.is_some_and(|first| (entry.end, !entry.acknowledged) < (first.end, !first.acknowledged))
        {
            zone.first_completed = Some(entry);
        }
    }
    let mut zones: Vec<_> = zones.into_values().collect();
    zones.sort_unstable_by_key(Zone::first_end);
    zones
}

/// Names the operations that force each of two zones to precede the other.
fn describe(register: &Register, earlier: &Zone<'_>, later: &Zone<'_>) -> Finding {
    let first_after = |before: &Zone<'_>, zone: &Zone<'_>| {
        let follows = |entry: &&Entry| entry.step.value() == zone.value && before.first_end() < Some(entry.start);
        register.entries.iter().filter(follows).min_by_key(|entry| entry.end).expect("`before` must precede `zone`")
    };
    let forward = first_after(earlier, later);
    let backward = first_after(later, earlier);
    let order = |before: &Zone<'_>, after: &Entry| match before.first_completed {
        Some(first) => format!("{} completed before {} began", name(first), name(after)),
        None => format!("the block held zeros before {} began", name(after)),
    };
    // `backward` began after an operation of its own zone completed, so it is a read.
    let stuck = if matches!(forward.step, Step::Read(_)) && forward.end > backward.end { forward } else { backward };
    let state = format!(
        "the unexplained operation is {}; {}, but {}",
        name(stuck),
        order(earlier, forward),
        order(later, backward)
    );
    Finding::NotLinearizable { block: register.block, stuck: stuck.op, state }
}

fn name(entry: &Entry) -> String {
    match entry.step {
        Step::Read(value) => format!("read {} of {value}", entry.op.0),
        Step::Write(value) => format!("write {} of {value}", entry.op.0),
    }
}
