//! A pool's minimum of in-sync replicas (safety rule S29).

use super::*;

const BELOW: Outcome<u64> = Outcome::Refused(PgRejection::BelowMinInSync { minimum: 2 });

/// Applies a configuration in which the primary is the only in-sync replica.
fn alone(harness: &mut Harness, epoch: u64, min_in_sync: u32, writeback: bool) -> Out {
    let config = CoreConfig { min_in_sync, writeback, ..config(epoch, vec![member(1)]) };
    let out = harness.handle(Event::Config { config, joiners: Vec::new() });
    out.into_iter().flat_map(|effect| harness.simulate_empty_peers(effect)).collect()
}

#[test]
fn below_the_minimum_a_write_is_refused_without_any_other_effect() {
    let mut harness = Harness::primary(&[]);
    alone(&mut harness, 1, 2, false);
    let out = harness.write(1, |write| write.merge = true);
    assert_eq!(out, [Effect::Reply { request: RequestId(1), outcome: BELOW }]);
    assert!(harness.pg.may_read(harness.now, &harness.leases));

    alone(&mut harness, 1, 1, false);
    assert_eq!(applied(&harness.write(1, |_| {})), [(1, BLOCK)], "the chunk was not left locked");
    assert_eq!(answers(&harness.all_durable()), [(1, written(1))]);
}

#[test]
fn a_write_in_flight_when_the_set_shrinks_is_not_acknowledged_and_executes_once() {
    let mut harness = Harness::primary(&[2]);
    let config = CoreConfig { min_in_sync: 2, ..config(1, vec![member(1), member(2)]) };
    harness.handle(Event::Config { config, joiners: Vec::new() });
    assert_eq!(applied(&harness.write(1, |_| {})), [(1, BLOCK)], "the minimum is enough");
    harness.all_durable();
    let unknown = Outcome::Refused(PgRejection::OutcomeUnknown { epoch: Epoch(2) });
    assert_eq!(answers(&alone(&mut harness, 2, 2, false)), [(1, unknown)]);
    assert_eq!(answers(&harness.write(1, |write| write.epoch = Epoch(2))), [(1, BELOW)]);

    alone(&mut harness, 2, 1, false);
    let out = harness.write(1, |write| write.epoch = Epoch(2));
    assert_eq!((applied(&out), answers(&out)), (vec![], vec![(1, written(1))]));
}

#[test]
fn below_the_minimum_only_a_writeback_pool_refuses_a_flush() {
    let volatility = VolatilityId(9);
    for (writeback, outcome) in [(true, BELOW), (false, Outcome::Flushed { volatility })] {
        let mut harness = Harness::primary(&[]);
        alone(&mut harness, 2, 2, writeback);
        let flush = ClientFlush { request: RequestId(1), epoch: Epoch(2), volatility };
        assert_eq!(answers(&harness.handle(Event::Flush(flush))), [(1, outcome)]);
    }
}
