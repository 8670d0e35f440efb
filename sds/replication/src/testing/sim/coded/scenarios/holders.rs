//! Which holders count as complete, and what a scrub owes them.

use super::*;

scenarios! {
    e2_a_seal_needs_the_holder_that_is_proposed: seal_during_a_proposal detects SkipProposedHolder;
    e9_a_seal_ends_when_the_minimum_rises: minimum_rises detects KeepOldMinimum;
    a_holder_that_lacks_a_shard_becomes_incomplete_during_a_resync: gap_during_a_resync
        detects StayCompleteDuringResync;
    a_holder_is_incomplete_while_it_keeps_a_bad_shard: bad_shard_on_a_full_holder detects ForgetBadShard;
    a_holder_that_was_down_catches_up_with_a_scrub: absent_from_a_scrub detects ScrubSkipsAbsentHolder;
    a_scrub_gives_way_to_a_rebuild_and_then_goes_on: rebuild_during_a_scrub detects ScrubBeforeAudit;
}

fn is_complete(world: &World, device: DeviceId) -> bool {
    world.mdm.holders(PG).iter().any(|holder| holder.device == device && holder.is_complete)
}

fn is_scrubbing(world: &World) -> bool {
    world.nodes[&A].pgs[&PG].coded_status().is_some_and(|status| status.is_scrubbing)
}

/// H has passed its audit, and fills up while the proposal is on its way.
fn seal_during_a_proposal(seed: u64) -> Ended {
    let mut world = two_plus_one(seed)?;
    world.write(chunk(0), 0, 2)?;
    world.reset_unaudited(H)?;
    world.nodes.get_mut(&A).expect("known node").mdm_blocked_until = world.now + 2_000 * MS;
    world.holder_mut(H).capacity = Some(0);
    world.pool_mut().permits = u64::MAX;
    world.wait(1_000)?;
    let outcome = world.try_seal(chunk(0), SealReason::Space)?;
    let full = Some(Outcome::Refused(PgRejection::NoSpace { device: H }));
    ensure(outcome == full, || format!("E2: a seal without the proposed holder has {outcome:?}"))?;
    world.finish()
}

/// The two complete holders suffice for a seal only while the minimum of replicas is 1.
fn minimum_rises(seed: u64) -> Ended {
    let mut world = two_plus_one(seed)?;
    world.write(chunk(0), 0, 2)?;
    world.reset_unaudited(H)?;
    world.holder_mut(B).put_delay = 3_000 * MS;
    let (_, request) = world.begin_seal(chunk(0), world.head(), SealReason::Space)?.expect("the primary is up");
    world.wait_until("the shards are sent", |world| !world.pool().holders[&B].shards.is_empty())?;
    world.mdm.set_min_in_sync(2);
    world.send_config(A, world.nodes[&A].incarnation, PG);
    let outcome = world.outcome(A, request)?;
    ensure(outcome == Some(Outcome::Refused(PgRejection::Busy)), || format!("E9: the seal has {outcome:?}"))?;
    world.pool_mut().permits = u64::MAX;
    world.finish()
}

/// H has no space for the shard that it has lost, while the resync of B waits for permits.
fn gap_during_a_resync(seed: u64) -> Ended {
    let mut world = two_plus_one(seed)?;
    let key = world.write_stripe(chunk(0))?;
    world.pool_mut().pauses_resyncs = true;
    world.crash(B, 6_000 * MS);
    world.write(chunk(1), 0, 1)?;
    world.wait_until("B is being resynced", |world| world.nodes[&A].pgs[&PG].resync_demand().wants_permit)?;
    world.spoil(H, key, None);
    world.holder_mut(H).capacity = Some(0);
    world.audit(false)?;
    world.require(|world| !is_complete(world, H), "a holder that lacks a shard stays complete")?;
    ensure(!world.mdm.all_in_sync(), || "the resync has ended too early".to_owned())?;
    world.holder_mut(H).capacity = None;
    world.pool_mut().pauses_resyncs = false;
    world.finish()
}

fn bad_shard_on_a_full_holder(seed: u64) -> Ended {
    let mut world = two_plus_one(seed)?;
    let key = world.write_stripe(chunk(0))?;
    world.spoil(H, key, Some(Defect::Wrong));
    world.holder_mut(H).capacity = Some(0);
    world.audit(true)?;
    world.require(|world| !is_complete(world, H), "a holder that keeps a bad shard stays complete")?;
    let has_passed = world.run(world.now + 10_000 * MS, |world| is_complete(world, H))?;
    ensure(!has_passed, || "a holder has passed an audit with its bad shard".to_owned())?;
    world.holder_mut(H).capacity = None;
    world.finish()
}

fn absent_from_a_scrub(seed: u64) -> Ended {
    let mut world = two_plus_one(seed)?;
    let key = world.write_stripe(chunk(0))?;
    world.spoil(H, key, Some(Defect::Wrong));
    world.crash(H, 10_000 * MS);
    world.wait(5_000)?;
    world.audit(true)?;
    world.wait(2_000)?;
    ensure(world.holder_mut(B).verified.contains(&key), || "the scrub waits for a holder that is down".to_owned())?;
    ensure(is_scrubbing(&world), || "the scrub has ended without a holder".to_owned())?;
    world.require(|world| !is_scrubbing(world), "the scrub does not end")?;
    ensure(world.pool().holders[&H].has_good(key, world.now), || "the scrub has left a bad shard".to_owned())?;
    world.finish()
}

/// H is reset during the first of a scrub's two pages.
fn rebuild_during_a_scrub(seed: u64) -> Ended {
    let mut world = two_plus_one(seed)?;
    let first = world.write_stripe(chunk(0))?;
    let second = world.write_stripe(chunk(1))?;
    world.audit(true)?;
    world.wait_until("the scrub runs", |world| world.pool().holders[&A].verified.contains(&first))?;
    world.pool_mut().permits = 0;
    world.wipe(H, 50 * MS, true);
    world.wait(3_000)?;
    world.pool_mut().permits = u64::MAX;
    world.wait_until("H is rebuilt", |world| world.pool().holders[&H].shards.len() == 2)?;
    ensure(!world.holder_mut(A).verified.contains(&second), || "the rebuild has waited for the scrub".to_owned())?;
    world.require(|world| world.pool().holders[&A].verified.contains(&second), "the scrub does not go on")?;
    world.finish()
}
