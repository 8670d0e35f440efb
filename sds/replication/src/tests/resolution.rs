//! Tests of a scrub that compares the replicas' content (safety rule S43).

use super::*;

const VERSION: Option<Version> = Some(Version { epoch: Epoch(1), sequence: Sequence(1) });

impl Harness {
    /// Scrubs a chunk whose blocks are 1 and 2 on the primary. Returns the secondary's round, and what follows.
    fn scrub_against(&mut self, theirs: Digests, keep: Option<u32>) -> (Round, Out) {
        let chunk = chunk(0);
        let out = self.handle(Event::Scrub { chunk, confirmed: true, keep: keep.map(|n| member(n).device) });
        let [_, Effect::Send(Message { body: Body::Verify { round, scrub, .. }, .. })] = out[..] else {
            panic!("{out:?}")
        };
        let verified = |digests| VerifiedChunk { version: VERSION, digests, bad: Vec::new() };
        self.handle(Event::Verified { round: scrub, chunk, verified: verified(digests(None, &[1, 2])) });
        (round, self.receive(member(2), Body::Verified { round, scrub, chunk, verified: verified(theirs) }))
    }
}

fn ended(outcome: ScrubOutcome) -> Effect<u64> {
    Effect::Scrubbed { chunk: chunk(0), outcome }
}

#[test]
fn replicas_that_differ_are_all_kept_unless_one_in_sync_is_chosen() {
    for keep in [None, Some(3)] {
        let (_, out) = Harness::primary(&[2]).scrub_against(digests(None, &[1, 9]), keep);
        let found = ScrubFindings { differing: 1, differing_blocks: [1].into_iter().collect(), ..NO_FINDINGS };
        assert_eq!(out, [ended(ScrubOutcome::Checked(found))]);
    }
}

#[test]
fn a_replica_without_digests_is_not_compared() {
    let mut theirs = digests(None, &[1, 9]);
    theirs.blocks.values_mut().for_each(|state| *state = BlockState::Unknown);
    let (_, out) = Harness::primary(&[2]).scrub_against(theirs, Some(1));
    assert_eq!(out, [ended(ScrubOutcome::Checked(ScrubFindings { is_compared: false, ..NO_FINDINGS }))]);
}

#[test]
fn a_chosen_secondary_is_copied_to_the_primary_while_writes_wait() {
    let mut harness = Harness::primary(&[2]);
    let (round, out) = harness.scrub_against(digests(None, &[1, 9]), Some(2));
    assert!(matches!(sent_messages(&out)[..], [Body::Digests { .. }]), "{out:?}");
    assert_eq!(harness.write(1, |_| {}), []);
    let fix = |version| {
        let delta = ChunkDelta { version, ..delta(9) };
        Body::Fix { round, chunk: chunk(0), delta, operations: Vec::new() }
    };
    assert_eq!(harness.receive(member(2), fix(Some(Version::ZERO))), [], "a late reply");
    let out = harness.receive(member(2), fix(VERSION));
    let expected = ChunkDelta { version: VERSION, ..delta(9) };
    assert!(matches!(&out[0], Effect::FixChunk { delta, .. } if *delta == expected), "{out:?}");
    assert_eq!((applied(&out).len(), out.last()), (1, Some(&ended(ScrubOutcome::Suspect))));
}

#[test]
fn a_chunk_that_is_never_idle_is_compared_under_its_lock() {
    let mut harness = Harness::primary(&[2]);
    harness.write(1, |_| {});
    let out = harness.handle(Event::Scrub { chunk: chunk(0), confirmed: false, keep: None });
    assert_eq!(out, [ended(ScrubOutcome::Busy)]);
    let out = harness.handle(Event::Scrub { chunk: chunk(0), confirmed: false, keep: None });
    let [_, Effect::Send(Message { body: Body::Verify { round, scrub, chunk, .. }, .. })] = out[..] else {
        panic!("{out:?}")
    };
    assert_eq!(harness.write(2, |_| {}), []);
    let verified = VerifiedChunk { version: VERSION, digests: digests(None, &[1]), bad: Vec::new() };
    harness.handle(Event::Verified { round: scrub, chunk, verified: verified.clone() });
    let out = harness.receive(member(2), Body::Verified { round, scrub, chunk, verified });
    assert_eq!((applied(&out).len(), out.last()), (1, Some(&ended(ScrubOutcome::Checked(NO_FINDINGS)))));
}
