//! A secondary is removed for lack of progress, not for the length of its queue.

use super::*;
use crate::LinkProgress;

/// Returns a primary whose write has waited for 30 timeouts at a secondary that is working through its queue.
fn behind_a_long_queue() -> Harness {
    let mut harness = Harness::primary(&[2]);
    harness.write(1, |_| {});
    harness.all_durable();
    for _ in 0..60 {
        let progress = LinkProgress { working_at: harness.now, finished: Time(0) };
        assert!(!proposes_after_half_a_timeout(&mut harness, progress));
    }
    harness
}

fn proposes_after_half_a_timeout(harness: &mut Harness, progress: LinkProgress) -> bool {
    harness.leases.progress.0.insert(member(2), progress);
    harness.now = harness.now.plus(SECONDARY_TIMEOUT / 2);
    harness.handle(Event::Tick { jitter: 0 }).iter().any(|effect| matches!(effect, Effect::Propose(_)))
}

#[test]
fn a_busy_secondary_stays_until_it_stops_making_progress() {
    let mut harness = behind_a_long_queue();
    let frozen = LinkProgress { working_at: harness.now, finished: Time(0) };
    assert_eq!([(); 3].map(|()| proposes_after_half_a_timeout(&mut harness, frozen)), [false, false, true]);
}

#[test]
fn progress_does_not_excuse_a_secondary_that_has_skipped_the_write() {
    let mut harness = behind_a_long_queue();
    let progress = LinkProgress { working_at: harness.now, finished: harness.now };
    assert!(proposes_after_half_a_timeout(&mut harness, progress));
}
