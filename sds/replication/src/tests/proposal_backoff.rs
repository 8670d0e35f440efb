//! Tests of a primary's proposals to the MDM and their retries.

use super::*;

/// Each rejection costs a Raft log entry, so repeated rejections back off exponentially until the map changes.
#[test]
fn rejected_proposals_are_retried_with_backoff() {
    let proposes = |out: &Out| out.iter().any(|effect| matches!(effect, Effect::Propose(_)));
    let mut harness = Harness::primary(&[]);
    let config = CoreConfig { needs_activation: true, epoch: Epoch(2), ..config(1, vec![member(1)]) };
    let mut out = harness.handle(Event::Config { config, joiners: Vec::new() });
    let mut proposed = proposes(&out);
    while !out.is_empty() && !proposed {
        out = out.into_iter().flat_map(|effect| harness.simulate_empty_peers(effect)).collect();
        proposed |= proposes(&out);
    }
    assert!(proposed && !harness.pg.is_serving());

    let asked_again = |harness: &mut Harness| {
        harness.handle(Event::ProposalRejected { expected_epoch: Epoch(2) });
        let mut ticks = 0_u64;
        loop {
            ticks += 1;
            harness.now = harness.now.plus(limits::TICK);
            if proposes(&harness.handle(Event::Tick { jitter: 0 })) {
                return ticks;
            }
        }
    };
    let ticks: Vec<u64> = (0..9).map(|_| asked_again(&mut harness)).collect();
    assert_eq!(ticks, [1, 2, 4, 8, 16, 32, 64, 100, 100]);
    let newer = CoreConfig { needs_activation: true, epoch: Epoch(2), ..super::config(1, vec![member(1)]) };
    harness.handle(Event::Config { config: newer, joiners: vec![member(3)] });
    assert_eq!(asked_again(&mut harness), 1, "a new map");
    harness.handle(Event::Activated { epoch: Epoch(2) });
    assert!(harness.pg.is_serving());
}
