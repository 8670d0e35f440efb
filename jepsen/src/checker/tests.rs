//! Tests the consistency checkers on hand-written histories, and against a brute-force search.

use proptest::{
    prelude::*,
    test_runner::{Config, RngSeed},
};

use super::{
    pair_operations::{Register, by_block, pair, register_history},
    *,
};
use crate::history::{Block, Content, OperationId, ProcessId, Value, What};

/// A builder for histories of reads and writes. Operations are numbered consecutively.
#[derive(Default)]
struct Script {
    events: Vec<Event>,
    next: u64,
}

impl Script {
    fn push(&mut self, what: What) {
        self.events.push(Event { at_us: self.events.len() as u64, what });
    }

    fn begin(&mut self, action: Action) -> OperationId {
        let op = OperationId(self.next);
        self.next += 1;
        self.push(What::Invoke { op, process: ProcessId(op.0 as u32), block: Block(0), action });
        op
    }

    fn begin_write(&mut self, value: u64) -> OperationId {
        self.begin(Action::Write(Value(value)))
    }

    fn acknowledge(&mut self, op: OperationId) {
        self.push(What::Ok { op, content: None });
    }

    fn mark_unknown(&mut self, op: OperationId) {
        self.push(What::Unknown { op, why: "closed".into() });
    }

    fn complete_read(&mut self, op: OperationId, value: u64) {
        self.push(What::Ok { op, content: Some(Content::Whole(Value(value))) });
    }

    fn write(&mut self, value: u64) -> OperationId {
        let op = self.begin_write(value);
        self.acknowledge(op);
        op
    }

    fn read(&mut self, value: u64) -> OperationId {
        let op = self.begin(Action::Read);
        self.complete_read(op, value);
        op
    }

    fn findings(&self) -> Vec<Finding> {
        check(&self.events).unwrap().findings
    }
}

fn is_not_linearizable(finding: &Finding) -> bool {
    matches!(finding, Finding::NotLinearizable { .. })
}

#[test]
fn a_sequential_history_is_linearizable() {
    let mut script = Script::default();
    script.read(0);
    script.write(1);
    script.read(1);
    script.write(2);
    script.read(2);
    assert_eq!(script.findings(), []);
    let report = check(&script.events).unwrap();
    assert_eq!((report.operations, report.reads, report.writes, report.longest_us), (5, 3, 2, 1));
}

#[test]
fn a_read_during_a_write_sees_either_and_then_never_the_older() {
    let mut script = Script::default();
    script.write(1);
    let write = script.begin_write(2);
    script.read(1);
    script.read(2);
    script.acknowledge(write);
    script.read(2);
    assert_eq!(script.findings(), []);

    let mut script = Script::default();
    script.write(1);
    let write = script.begin_write(2);
    script.read(2);
    script.read(1);
    script.acknowledge(write);
    assert!(script.findings().iter().any(is_not_linearizable));
}

#[test]
fn concurrent_writes_have_one_order_for_all_readers() {
    let mut script = Script::default();
    let one = script.begin_write(1);
    let two = script.begin_write(2);
    script.acknowledge(one);
    script.acknowledge(two);
    script.read(1);
    assert_eq!(script.findings(), [], "the write that completed second may be ordered first");
    script.read(2);
    assert!(script.findings().iter().any(is_not_linearizable), "the order cannot change once observed");
}

#[test]
fn an_unknown_write_takes_effect_late_or_never() {
    let mut script = Script::default();
    script.write(1);
    let lost = script.begin_write(2);
    script.mark_unknown(lost);
    let never = script.begin_write(3);
    script.mark_unknown(never);
    script.read(1);
    script.write(4);
    script.read(4);
    script.read(2);
    script.read(2);
    assert_eq!(script.findings(), [], "an unknown write may take effect late");
    script.read(4);
    assert!(script.findings().iter().any(is_not_linearizable), "an unknown write takes effect at most once");
}

#[test]
fn an_operation_without_an_end_is_unknown() {
    let mut script = Script::default();
    script.begin_write(1);
    script.read(0);
    script.read(1);
    assert_eq!(script.findings(), []);
}

#[test]
fn a_stale_read_is_found_with_its_witness() {
    let mut script = Script::default();
    script.write(1);
    let newer = script.write(2);
    let read = script.read(1);
    script.read(2);
    let findings = script.findings();
    let stale = Finding::Stale { block: Block(0), read, value: Value(1), overwritten_by: newer };
    assert_eq!(findings[0], stale);
    assert!(is_not_linearizable(&findings[1]));
    assert_eq!(findings.len(), 2);
    assert!(findings[1].to_string().contains("the unexplained operation is read 2 of 0.1;"), "{}", findings[1]);
}

#[test]
fn a_lost_write_is_found_also_where_nothing_was_there_before() {
    let mut script = Script::default();
    let write = script.write(1);
    let read = script.read(0);
    let findings = script.findings();
    assert!(findings.contains(&Finding::Lost { block: Block(0), read, value: Value(0), write }), "{findings:?}");
    assert!(findings.iter().any(is_not_linearizable));
}

#[test]
fn a_replayed_write_is_found() {
    // A replay of an acknowledged write must not overwrite a newer one.
    let mut script = Script::default();
    script.write(1);
    script.read(1);
    script.write(2);
    script.read(2);
    script.read(1);
    assert!(matches!(script.findings()[0], Finding::Stale { .. }));
}

#[test]
fn a_write_that_certainly_failed_must_not_be_seen() {
    let mut script = Script::default();
    let op = script.begin_write(1);
    script.push(What::Fail { op, why: "refused".into() });
    script.read(0);
    assert_eq!(script.findings(), []);
    let read = script.read(1);
    assert_eq!(script.findings(), [Finding::NeverWritten { block: Block(0), read, value: Value(1) }]);
}

#[test]
fn torn_blocks_and_values_from_nowhere_are_found() {
    let mut script = Script::default();
    let torn = script.begin(Action::Read);
    script.push(What::Ok { op: torn, content: Some(Content::Broken("torn".into())) });
    let early = script.read(1);
    script.write(1);
    let unknown = script.read(7);
    let block = Block(0);
    assert_eq!(
        script.findings(),
        [
            Finding::Broken { block, read: torn, what: "torn".into() },
            Finding::NeverWritten { block, read: early, value: Value(1) },
            Finding::NeverWritten { block, read: unknown, value: Value(7) },
        ]
    );
}

#[test]
fn malformed_histories_are_rejected() {
    let mut script = Script::default();
    let op = script.write(1);
    script.acknowledge(op);
    assert_eq!(check(&script.events).unwrap_err(), HistoryError::Twice { op, at: 2 });
    let mut script = Script::default();
    script.acknowledge(OperationId(9));
    assert_eq!(check(&script.events).unwrap_err(), HistoryError::NeverBegun { op: OperationId(9), at: 0 });
    let mut script = Script::default();
    script.write(1);
    let op = script.write(1);
    assert_eq!(check(&script.events).unwrap_err(), HistoryError::SameValue { op, value: Value(1) });
}

#[test]
fn a_long_history_with_many_clients_is_checked() {
    // Eight writes overlap at all times; a search that tried each order would not finish.
    let mut script = Script::default();
    let mut in_flight = std::collections::VecDeque::new();
    for value in 1..200 {
        in_flight.push_back(script.begin_write(value));
        if in_flight.len() == 8 {
            let op = in_flight.pop_front().unwrap();
            script.acknowledge(op);
            script.read(value - 7);
        }
    }
    assert_eq!(script.findings(), []);
    script.read(1);
    assert!(script.findings().iter().any(is_not_linearizable));
}

#[test]
fn a_violation_names_the_operations_that_prove_it() {
    let mut script = Script::default();
    script.write(1);
    let unknown = script.begin_write(2);
    script.mark_unknown(unknown);
    script.read(2);
    script.read(1);
    script.read(1);
    let messages: Vec<_> = script.findings().iter().map(Finding::to_string).collect();
    let expected = "block 0: not linearizable: no order of operations explains the result of operation 3; the \
        unexplained operation is read 3 of 0.1; write 0 of 0.1 completed before write 1 of 0.2 began, but read 2 of \
        0.2 completed before read 3 of 0.1 began";
    assert_eq!(messages, [expected]);
}

#[test]
fn a_contended_history_takes_no_quadratic_time() {
    // 1,000 writes overlap at all times. A pass over the history for each write would take 2 * 10^10 steps.
    const WRITES: u64 = 100_000;
    const OVERLAP: u64 = 1_000;
    let mut script = Script::default();
    let mut in_flight: std::collections::VecDeque<_> = (1..OVERLAP).map(|value| script.begin_write(value)).collect();
    for value in 1..=WRITES {
        in_flight.push_back(script.begin_write(value + OVERLAP - 1));
        let op = in_flight.pop_front().unwrap();
        if value % 10 == 0 {
            script.mark_unknown(op)
        } else {
            script.acknowledge(op)
        }
        script.read(value);
    }
    let read = script.read(WRITES - 1);
    let findings = script.findings();
    assert!(matches!(findings[..], [Finding::NotLinearizable { stuck, .. }] if stuck == read), "{findings:?}");
}

/// Checks linearizability by trying every order that respects real-time precedence.
fn brute_force(all: &[Operation]) -> bool {
    fn search(all: &[Operation], placed: u32, value: Value) -> bool {
        let left = |index: usize| placed & (1 << index) == 0;
        // Operations of unknown outcome may be linearised but need not be; failed ones must not be.
        let mut required = (0..all.len()).filter(|index| left(*index) && matches!(all[*index].outcome, Outcome::Ok(_)));
        if required.next().is_none() {
            return true;
        }
        (0..all.len()).filter(|index| left(*index)).any(|index| {
            let one = &all[index];
            let first = (0..all.len()).all(|other| {
                !left(other) || !matches!(all[other].outcome, Outcome::Ok(_)) || all[other].end >= one.start
            });
            let next = match (&one.outcome, one.action) {
                (Outcome::Fail, _) | (Outcome::Unknown, Action::Read) => None,
                (Outcome::Ok(Some(Content::Whole(seen))), Action::Read) => (*seen == value).then_some(value),
                (Outcome::Ok(_), Action::Read) => None,
                (Outcome::Ok(_) | Outcome::Unknown, Action::Write(new)) => Some(new),
            };
            first && next.is_some_and(|next| search(all, placed | 1 << index, next))
        })
    }
    search(all, 0, Value::INITIAL)
}

/// Generates a tiny history with arbitrary overlaps. Write `n` stores `n + 1`; reads return arbitrary values.
fn tiny() -> impl Strategy<Value = Vec<Event>> {
    (2_usize..=7)
        .prop_flat_map(|count| {
            let order: Vec<usize> = (0..count).chain(0..count).collect();
            let kinds = prop::collection::vec((any::<bool>(), 0..=count as u64, 0_u8..6), count);
            (Just(order).prop_shuffle(), kinds)
        })
        .prop_map(|(order, kinds)| {
            let mut script = Script::default();
            let mut begun = std::collections::HashMap::new();
            for index in order {
                let (is_write, seen, outcome_kind) = kinds[index];
                let Some(op) = begun.get(&index).copied() else {
                    let action = if is_write { Action::Write(Value(index as u64 + 1)) } else { Action::Read };
                    begun.insert(index, script.begin(action));
                    continue;
                };
                match (outcome_kind, is_write) {
                    (0, _) => script.mark_unknown(op),
                    (1, true) => script.push(What::Fail { op, why: "refused".into() }),
                    (_, true) => script.acknowledge(op),
                    (_, false) => script.complete_read(op, seen),
                }
            }
            script.events
        })
}

/// Generates a history of a correct register, in which one read may return another value. Most arbitrary histories
/// are wrong for a trivial reason; these are at most one step from being right.
fn nearly_correct() -> impl Strategy<Value = Vec<Event>> {
    (3_usize..=10)
        .prop_flat_map(|count| {
            // Each operation begins, takes effect and ends. The delays keep most overlaps short.
            let times = prop::collection::vec((0..30_usize, 0..8_usize, 0..8_usize), count);
            (times, prop::collection::vec((any::<bool>(), 0_u8..5), count), 0..count, any::<prop::sample::Index>())
        })
        .prop_map(|(times, kinds, wrong_read, wrong_value)| {
            let steps = times.iter().enumerate().flat_map(|(index, (begin, effect, end))| {
                [(*begin, 0, index), (begin + effect, 1, index), (begin + effect + end, 2, index)]
            });
            let mut steps: Vec<_> = steps.collect();
            steps.sort_unstable();
            let mut script = Script::default();
            let mut ops = vec![OperationId(0); kinds.len()];
            let mut seen = vec![0; kinds.len()];
            let mut current = 0;
            let mut begun = vec![0];
            for (_, step, index) in steps {
                let (is_write, outcome_kind) = kinds[index];
                let value = index as u64 + 1;
                match (step, is_write) {
                    (0, true) => {
                        ops[index] = script.begin_write(value);
                        begun.push(value);
                    }
                    (0, false) => ops[index] = script.begin(Action::Read),
                    (1, true) => current = value,
                    (1, false) => seen[index] = current,
                    (_, true) if outcome_kind == 0 => script.mark_unknown(ops[index]),
                    (_, true) => script.acknowledge(ops[index]),
                    (_, false) if index == wrong_read => script.complete_read(ops[index], *wrong_value.get(&begun)),
                    (_, false) => script.complete_read(ops[index], seen[index]),
                }
            }
            script.events
        })
}

fn register(events: &[Event]) -> (Register, Vec<Finding>) {
    register_history(by_block(pair(events).unwrap()).remove(0))
}

fn seeded_config() -> Config {
    let seed = std::env::var("PFLEX_SEED").map(|seed| seed.parse().expect("PFLEX_SEED is a number"));
    Config { rng_seed: seed.map_or(RngSeed::Random, RngSeed::Fixed), ..Config::with_cases(8_000) }
}

proptest! {
    #![proptest_config(seeded_config())]

    /// proptest prints what failed; `PFLEX_SEED` repeats a run.
    #[test]
    fn the_checker_agrees_with_trying_every_order(events in prop_oneof![tiny(), nearly_correct()]) {
        let right = brute_force(&pair(&events).unwrap());
        let (register, broken) = register(&events);
        let found = broken.is_empty() && linearizability::check(&register).is_ok();
        prop_assert_eq!(found, right, "{:#?}", events);
        // The stale-read checker has no false positives.
        prop_assert!(!right || stale_reads::check(&register).is_empty(), "{:#?}", events);
    }
}
