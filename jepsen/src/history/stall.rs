//! Measures how long client IO stalled during a fault.

use std::{collections::HashMap, time::Duration};

use super::{Event, OperationId, What};

/// The worst latency and the errors that clients saw during part of a test run.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Stall {
    /// The longest time that a test client's read or write took, or has taken so far, in the measured period.
    pub longest: Duration,
    /// The IO errors that the test clients got in the measured period.
    pub errors: Vec<String>,
}

/// Summarises the operations in flight at or after `from_us`, up to `now_us`. The latency of an operation that began
/// earlier is counted from `from_us`.
pub fn stall(events: &[Event], from_us: u64, now_us: u64) -> Stall {
    let mut in_flight: HashMap<OperationId, u64> = HashMap::new();
    let mut stall = Stall::default();
    let mut wait = |began_us: u64, ended_us: u64| {
        let waited = Duration::from_micros(ended_us.saturating_sub(began_us.max(from_us)));
        stall.longest = stall.longest.max(waited);
    };
    for event in events {
        match &event.what {
            What::Invoke { op, .. } => {
                in_flight.insert(*op, event.at_us);
            }
            What::Ok { op, .. } | What::Fail { op, .. } | What::Unknown { op, .. } => {
                let Some(began_us) = in_flight.remove(op) else { continue };
                wait(began_us, event.at_us);
                if let What::Fail { why, .. } | What::Unknown { why, .. } = &event.what
                    && event.at_us >= from_us
                {
                    stall.errors.push(why.clone());
                }
            }
            What::Fault { .. } => {}
        }
    }
    for began_us in in_flight.into_values() {
        wait(began_us, now_us);
    }
    stall
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Action, Block, ProcessId};

    fn begin(op: u64, at_us: u64) -> Event {
        let op = OperationId(op);
        let process = ProcessId(0);
        Event { at_us, what: What::Invoke { op, process, block: Block(0), action: Action::Read } }
    }
    fn end(op: u64, at_us: u64) -> Event {
        Event { at_us, what: What::Ok { op: OperationId(op), content: None } }
    }
    fn longest_stall(events: &[Event], from_us: u64) -> u128 {
        stall(events, from_us, 100).longest.as_micros()
    }

    #[test]
    fn an_operation_in_flight_counts() {
        assert_eq!(longest_stall(&[begin(1, 10), end(1, 20), begin(2, 30)], 0), 70);
    }

    #[test]
    fn earlier_operations_do_not_count() {
        let events = [begin(1, 0), end(1, 40), begin(2, 41), end(2, 55), begin(3, 60), end(3, 62)];
        assert_eq!(longest_stall(&events, 50), 5);
        assert_eq!(longest_stall(&events, 0), 40);
    }

    #[test]
    fn a_failed_operation_is_reported_as_an_error() {
        let failed = Event { at_us: 7, what: What::Fail { op: OperationId(1), why: "EIO".into() } };
        let events = [begin(1, 1), failed];
        assert_eq!(stall(&events, 5, 100).errors, ["EIO"]);
        assert!(stall(&events, 8, 100).errors.is_empty());
    }
}
