//! The checks, on hand-made and simulated histories.

use std::sync::Arc;

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use serde_json::Value;

use super::{
    linearizability::{Completion, Finding, Linearizability, MAX_BACKLOG},
    model::{ALREADY_EXISTS, IN_USE, ListedVolume, NOT_FOUND, Reply, Request, State},
    recorder::{Answered, Recorder},
    writer::random_change,
};
use crate::chaos::journal::Journal;

const CREATE: Request = Request::Create { name: "a", size: 1 };
const DELETE: Request = Request::Delete { name: "a" };

fn rejected(reason: &str) -> Reply {
    Reply::Rejected(reason.to_owned())
}

/// The list that shows only the volume of `CREATE`.
fn listed(id: u64) -> Reply {
    Reply::Volumes(vec![ListedVolume { name: "a".to_owned(), id, size: 1, clients: Vec::new() }])
}

/// Checks a history of steps. The operations of one step are concurrent, and complete in the given order.
fn check(steps: &[&[(Request, Reply)]]) -> Result<(), Finding> {
    let mut checker = Linearizability::default();
    let mut first = 0;
    for step in steps {
        (first..).zip(*step).for_each(|(operation, (request, _))| checker.invoke(operation, *request));
        for (operation, (_, reply)) in (first..).zip(*step) {
            checker.complete(operation, Completion::Answered(reply.clone()))?;
        }
        first += step.len() as u64;
    }
    assert_eq!(checker.checked(), first);
    Ok(())
}

#[track_caller]
fn assert_violation(result: Result<(), Finding>, operation: u64) {
    let Err(Finding::Violation(text)) = result else { panic!("{result:?}") };
    assert!(text.starts_with(&format!("not linearizable: operation {operation},")), "{text}");
}

fn recorder() -> Recorder {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    Recorder::new(Arc::new(Journal::create(file.path()).expect("the file is writable")))
}

#[test]
fn concurrent_operations_may_take_effect_in_any_order() {
    let step = [
        (DELETE, Reply::Done),
        (Request::ListVolumes, Reply::Volumes(Vec::new())),
        (CREATE, rejected(ALREADY_EXISTS)),
        (Request::ListVolumes, listed(7)),
        (CREATE, Reply::Volume(7)),
    ];
    assert_eq!(check(&[&step]), Ok(()));
}

#[test]
fn a_stale_read_is_a_violation() {
    let empty = (Request::ListVolumes, Reply::Volumes(Vec::new()));
    assert_violation(check(&[&[(CREATE, Reply::Volume(1))], &[empty]]), 1);
}

#[test]
fn a_read_that_goes_back_during_a_change_is_a_violation() {
    let mut checker = Linearizability::default();
    checker.invoke(0, CREATE);
    for (operation, reply) in [(1, listed(1)), (2, Reply::Volumes(Vec::new()))] {
        checker.invoke(operation, Request::ListVolumes);
        assert_eq!(checker.complete(operation, Completion::Answered(reply)), Ok(()));
    }
    assert_violation(checker.complete(0, Completion::Answered(Reply::Volume(1))), 2);
}

#[test]
fn a_lost_change_is_a_violation() {
    assert_violation(check(&[&[(CREATE, Reply::Volume(1))], &[(DELETE, rejected(NOT_FOUND))]]), 1);
    let label = (Request::Label { name: "a", value: 5 }, Reply::Done);
    let no_labels = (Request::ListLabels, Reply::Labels(Vec::new()));
    assert_violation(check(&[&[(CREATE, Reply::Volume(1))], &[label], &[no_labels]]), 2);
}

#[test]
fn a_change_that_is_rejected_by_its_own_first_execution_is_a_violation() {
    assert_violation(check(&[&[(CREATE, rejected(ALREADY_EXISTS))]]), 0);
}

#[test]
fn a_reused_id_is_a_violation() {
    let create = [(CREATE, Reply::Volume(4))];
    assert_violation(check(&[&create, &[(DELETE, Reply::Done)], &create]), 2);
}

#[test]
fn only_one_of_two_exclusive_mappings_succeeds() {
    let create = [(CREATE, Reply::Volume(1))];
    let map = |client, reply| (Request::Map { name: "a", client }, reply);
    assert_eq!(check(&[&create, &[map("x", rejected(IN_USE)), map("y", Reply::Volume(1))]]), Ok(()));
    assert_violation(check(&[&create, &[map("x", Reply::Volume(1)), map("y", Reply::Volume(1))]]), 2);
}

#[test]
fn a_mapping_is_refused_for_a_fence_only_if_a_concurrent_change_overtook_it() {
    let done = |request| [(request, Reply::Volume(1))];
    let create = done(CREATE);
    let map = done(Request::Map { name: "a", client: "x" });
    let unmap = done(Request::Unmap { name: "a", client: "x" });
    let rename = done(Request::Rename { name: "a", new_name: "b" });
    let refused = |client| [(Request::Map { name: "b", client }, rejected(IN_USE))];
    let racing = |client| [refused(client), rename.clone()].concat();
    assert_eq!(check(&[&create, &map, &unmap, &racing("y")]), Ok(()));
    assert_violation(check(&[&create, &map, &unmap, &rename, &refused("y")]), 4);
    assert_violation(check(&[&create, &map, &unmap, &racing("x")]), 3);
    assert_violation(check(&[&create, &racing("y")]), 1);
}

#[test]
fn a_refused_change_that_takes_effect_is_a_violation() {
    let mut checker = Linearizability::default();
    checker.invoke(0, CREATE);
    assert_eq!(checker.complete(0, Completion::NotExecuted("not-leader".to_owned())), Ok(()));
    checker.invoke(1, Request::ListVolumes);
    assert_violation(checker.complete(1, Completion::Answered(listed(1))), 1);
}

#[test]
fn a_resend_must_get_the_first_reply() {
    let first = Answered { operation: 0, request: CREATE, reply: Reply::Volume(1) };
    for (reply, violations) in [(Reply::Volume(1), 0), (Reply::Volume(2), 1), (rejected(ALREADY_EXISTS), 1)] {
        let recorder = recorder();
        recorder.complete_resend(recorder.invoke_resend(0, &first), &first, &Completion::Answered(reply));
        assert_eq!(recorder.checked().violations.len(), violations);
    }
}

#[test]
fn an_empty_history_does_not_pass() {
    let checked = recorder().checked();
    assert_eq!(checked.operations, 0);
    assert_eq!(checked.inconclusive, ["no change succeeded", "no read succeeded", "no resend succeeded"]);
}

#[test]
fn an_unresolved_change_is_inconclusive() {
    let recorder = recorder();
    let operation = recorder.invoke(0, CREATE, Value::Null);
    assert!(recorder.checked().inconclusive[0].contains("never ended"));
    recorder.complete(operation, Completion::Unknown("no reply".to_owned()));
    assert!(recorder.checked().inconclusive[0].contains("its outcome is unknown"));
}

#[test]
fn a_history_beyond_a_bound_is_inconclusive() {
    let mut step = vec![(Request::ListLabels, Reply::Labels(vec![("a".to_owned(), "never written".to_owned())]))];
    step.extend((0..12).map(|value| (Request::Label { name: "a", value }, Reply::Done)));
    let too_concurrent = check(&[&[(CREATE, Reply::Volume(1))], &step]);
    assert!(matches!(too_concurrent, Err(Finding::Inconclusive(_))), "{too_concurrent:?}");

    let mut checker = Linearizability::default();
    (0..=MAX_BACKLOG as u64).for_each(|operation| checker.invoke(operation, Request::ListVolumes));
    let too_long = checker.complete(1, Completion::NotExecuted(String::new()));
    assert!(matches!(too_long, Err(Finding::Inconclusive(_))), "{too_long:?}");
}

/// Nine clients that are never idle, against a correct service that executes each request at a random moment.
#[test]
fn a_long_contended_history_stays_within_the_bounds() {
    const OPERATIONS: u64 = 20_000;
    let mut random = ChaCha8Rng::seed_from_u64(1);
    let mut service = State::default();
    let mut checker = Linearizability::default();
    let mut clients: [Option<(u64, Request, Option<Reply>)>; 9] = Default::default();
    for now in 1.. {
        let number = random.random_range(0..clients.len());
        clients[number] = match clients[number].take() {
            None => {
                let read = [Request::ListVolumes, Request::ListLabels][number % 2];
                let request = if number < 4 { random_change(&mut random) } else { read };
                checker.invoke(now, request);
                Some((now, request, None))
            }
            Some((operation, request, None)) => {
                Some((operation, request, Some(service.execute(request, now).unwrap_or_else(rejected))))
            }
            Some((operation, _, Some(reply))) => {
                assert_eq!(checker.complete(operation, Completion::Answered(reply)), Ok(()));
                None
            }
        };
        assert!(now < 4 * OPERATIONS, "the checker fell behind");
        if checker.checked() >= OPERATIONS {
            break;
        }
    }
}
