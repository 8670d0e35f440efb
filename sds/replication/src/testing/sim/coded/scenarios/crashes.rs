//! Scripts that are run once for each of their steps, with a crash at that step.

use super::*;

/// Crashes these devices at that step.
type Crash = (u64, Vec<DeviceId>);

#[test]
fn a_crash_at_any_step_loses_nothing_and_leaves_no_orphan() {
    for victims in [&[A][..], &[B], &[H], &[A, B, H]] {
        crash_at_each_step(victims, |crash| reseal(crash, false));
    }
    crash_at_each_step(&[A, B, H], |crash| reseal(crash, true));
}

#[test]
fn a_full_pool_with_a_snapshot_can_seal_after_a_crash_at_any_step() {
    let all: Vec<_> = (1..=6).map(DeviceId).collect();
    for victims in [&[A, DeviceId(5)][..], &[B, DeviceId(4)], &all] {
        crash_at_each_step(victims, full_pool);
    }
}

/// The script returns `false` if it has ended before the step.
fn crash_at_each_step(victims: &[DeviceId], script: impl Fn(Crash) -> Result<bool, String>) {
    let mut step = 1;
    while script((step, victims.to_vec())).unwrap_or_else(|broken| {
        let events = trace::last_events(|| drop(script((step, victims.to_vec()))));
        panic!("{victims:?} crash at step {step}: {broken}\nthe last events:\n{events}")
    }) {
        step += 1;
    }
    assert!(step > 60, "the script has only {step} steps");
}

/// Seals, overwrites, reseals, and replaces the stripe by a whole chunk.
fn reseal(crash: Crash, writeback: bool) -> Result<bool, String> {
    let mut world = World::scripted(1, Scheme::ALL[0], writeback)?;
    world.write(chunk(0), 0, 3)?;
    world.pool_mut().crash_in = Some(crash);
    world.try_seal(chunk(0), SealReason::Age)?;
    world.write(chunk(0), 2, 2)?;
    world.try_seal(chunk(0), SealReason::Space)?;
    world.write(chunk(0), 0, BLOCKS)?;
    world.wait(50)?;
    let has_crashed = world.pool_mut().crash_in.take().is_none();
    world.wait(500)?;
    world.finish().map(|_| has_crashed)
}

/// Every holder of a 4+2 pool has only its seal reserve left. The head above a snapshot is sealed, the snapshot is
/// deleted, and the merged layer is sealed again, which frees both older stripes.
fn full_pool(crash: Crash) -> Result<bool, String> {
    let mut world = World::scripted(1, "4+2".parse().expect("it is a scheme"), false)?;
    world.write_stripe(chunk(0))?;
    world.take_snapshot()?;
    world.write(chunk(0), 1, 2)?;
    world.wait(500)?;
    world.pool_mut().holders.values_mut().for_each(|holder| holder.capacity = Some(holder.used() + 2));
    let outcome = world.try_seal(chunk(0), SealReason::Age)?;
    let is_full = matches!(outcome, Some(Outcome::Refused(PgRejection::NoSpace { .. })));
    ensure(is_full, || format!("E18: a seal by age has {outcome:?}"))?;
    world.wait(50)?;
    world.pool_mut().crash_in = Some(crash);
    world.try_seal(chunk(0), SealReason::Space)?;
    world.delete_volume(1)?;
    world.wait(500)?;
    world.try_seal(chunk(0), SealReason::Space)?;
    world.wait(50)?;
    let has_crashed = world.pool_mut().crash_in.take().is_none();
    world.wait(500)?;
    world.seal(chunk(0), SealReason::Space)?;
    // A holder that a seal has skipped needs more than the reserve for its rebuild.
    world.pool_mut().holders.values_mut().for_each(|holder| holder.capacity = None);
    world.finish().map(|_| has_crashed)
}
