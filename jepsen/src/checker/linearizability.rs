//! The linearizability check for one register: searches for an order of all operations, each placed between its
//! invocation and completion, that explains every read.
//!
//! The search is Wing and Gong's (1993), run over sets of states, with Lowe's two optimisations (2017): visited states
//! are memoised, and a write is linearised only when a later operation requires it. The history is processed event by
//! event. A *configuration* is a possible register value plus the set of in-flight operations that are already
//! linearised. The operation that eliminates the last configuration is reported. The cost is exponential only in the
//! number of concurrent writes, which is bounded by the number of clients.

use std::collections::{BTreeSet, HashSet};

use super::{
    pair_operations::{Entry, Position, Register, Step},
    violations::Finding,
};
use crate::history::Value;

/// The linearizability search gives up beyond this many candidate states: a second run is a better use of the memory.
const MAX_CONFIGURATIONS: usize = 500_000;
/// Maximum operations in flight on one block: the width of `Configuration::linearized`. Runs have fewer clients than
/// this.
const MAX_IN_FLIGHT: usize = 64;

/// The reads and writes in flight during the linearizability search; each occupies a slot until it completes.
struct InFlight<'a> {
    slots: [Option<&'a Entry>; MAX_IN_FLIGHT],
}

impl<'a> InFlight<'a> {
    /// Puts an operation into a free in-flight slot. Returns false if there is none.
    fn begin(&mut self, entry: &'a Entry) -> bool {
        let free = self.slots.iter_mut().find(|slot| slot.is_none());
        free.map(|slot| *slot = Some(entry)).is_some()
    }

    fn slot(&self, entry: &Entry) -> usize {
        let is_it = |slot: &Option<&Entry>| slot.is_some_and(|other| other.op == entry.op);
        self.slots.iter().position(is_it).expect("an operation ends after it began")
    }

    fn all(&self) -> impl Iterator<Item = (usize, &'a Entry)> {
        self.slots.iter().enumerate().filter_map(|(slot, entry)| entry.map(|entry| (slot, entry)))
    }
}

/// One possible state of a block, modelled as a register, given the operations so far.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Configuration {
    value: Value,
    /// A bit for each slot whose in-flight operation is already linearised.
    linearized: u64,
}

impl Configuration {
    /// Linearises every in-flight read that matches the current value. This is always safe: a read does not affect
    /// other operations, and might not match later.
    fn linearize_reads(mut self, in_flight: &InFlight<'_>) -> Self {
        for (slot, entry) in in_flight.all() {
            if entry.step == Step::Read(self.value) {
                self.linearized |= 1 << slot;
            }
        }
        self
    }

    const fn has(self, slot: usize) -> bool {
        self.linearized & (1 << slot) != 0
    }
}

/// Checks that the operations of one block are linearizable.
pub(super) fn check(register: &Register) -> Result<(), Finding> {
    let block = register.block;
    let mut configurations = HashSet::from([Configuration { value: Value::INITIAL, linearized: 0 }]);
    let mut in_flight = InFlight { slots: [None; MAX_IN_FLIGHT] };
    for (_, edge) in edges(&register.entries) {
        match edge {
            Edge::Begin(index) => {
                let entry = &register.entries[index];
                if !in_flight.begin(entry) {
                    return Err(Finding::Undecided { block, at: entry.op });
                }
                configurations = configurations.into_iter().map(|one| one.linearize_reads(&in_flight)).collect();
            }
            Edge::End(index) => {
                let entry = &register.entries[index];
                let slot = in_flight.slot(entry);
                let Some(explained) = linearize(slot, &configurations, &in_flight) else {
                    return Err(Finding::Undecided { block, at: entry.op });
                };
                if explained.is_empty() {
                    let state = describe(entry, &configurations, &in_flight);
                    return Err(Finding::NotLinearizable { block, stuck: entry.op, state });
                }
                configurations = explained;
                in_flight.slots[slot] = None;
            }
        }
    }
    Ok(())
}

/// The invocation or completion of the read or write with this index, as a step of the linearizability search.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Edge {
    Begin(usize),
    End(usize),
}

/// Returns all invocations and completions in history order. A write of unknown outcome completes together with the
/// first read that saw it; their relative order is irrelevant, because the read cannot be linearised before the write.
fn edges(entries: &[Entry]) -> Vec<(Position, Edge)> {
    let mut all: Vec<_> = entries
        .iter()
        .enumerate()
        .flat_map(|(index, entry)| [(entry.start, Edge::Begin(index)), (entry.end, Edge::End(index))])
        .collect();
    all.sort();
    all
}

/// Returns the reachable search states in which the operation in `slot` is linearised, with that slot freed. Returns
/// `None` if the search exceeds its limit.
fn linearize(
    slot: usize,
    configurations: &HashSet<Configuration>,
    in_flight: &InFlight<'_>,
) -> Option<HashSet<Configuration>> {
    let mut explained = HashSet::new();
    let mut met = configurations.clone();
    let mut open: Vec<_> = configurations.iter().copied().collect();
    while let Some(one) = open.pop() {
        if one.has(slot) {
            explained.insert(Configuration { linearized: one.linearized & !(1 << slot), ..one });
            continue;
        }
        for (other, entry) in in_flight.all() {
            let Step::Write(value) = entry.step else { continue };
            if one.has(other) {
                continue;
            }
            let next = Configuration { value, linearized: one.linearized | 1 << other }.linearize_reads(in_flight);
            if met.insert(next) {
                open.push(next);
            }
        }
        if met.len() > MAX_CONFIGURATIONS {
            return None;
        }
    }
    Some(explained)
}

fn describe(stuck: &Entry, configurations: &HashSet<Configuration>, in_flight: &InFlight<'_>) -> String {
    let what = |entry: &Entry| match entry.step {
        Step::Read(value) => format!("read {} of {value}", entry.op.0),
        Step::Write(value) => format!("write {} of {value}", entry.op.0),
    };
    let possible: BTreeSet<_> = configurations.iter().map(|one| one.value).collect();
    let possible: Vec<_> = possible.iter().map(Value::to_string).collect();
    let others: Vec<_> =
        in_flight.all().filter(|(_, entry)| entry.op != stuck.op).map(|(_, entry)| what(entry)).collect();
    format!(
        "the unexplained operation is {}; the block could hold {}; in flight: {}",
        what(stuck),
        possible.join(" or "),
        if others.is_empty() { "nothing else".to_owned() } else { others.join(", ") }
    )
}
