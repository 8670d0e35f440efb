//! A wrong state stops a replica; a peer's wrong numbers do not.

use super::*;

#[test]
#[should_panic(expected = "the watermark covers no write in flight")]
fn a_wrong_state_stops_the_replica_at_its_next_event() {
    let mut harness = Harness::primary(&[2]);
    harness.write(1, |_| {});
    harness.pg.base.committed = harness.pg.base.last;
    harness.handle(Event::Tick { jitter: 0 });
}

#[test]
fn replies_about_writes_that_were_never_sent_break_no_invariant() {
    let round = Round((1 << 32) + 1);
    let through = Sequence(u64::MAX);
    for body in [Body::WriteAck { round, through }, Body::Durable { round, through }] {
        let mut harness = Harness::primary(&[2]);
        harness.write(1, |_| {});
        harness.receive(member(2), Body::Gap { round, after: through });
        harness.receive(member(2), body);
        harness.write(2, |_| {});
        harness.all_durable();
        assert_eq!(harness.pg.base.committed, Sequence(1));
    }
}
