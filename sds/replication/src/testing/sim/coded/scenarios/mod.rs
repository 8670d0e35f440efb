//! Scripted runs of a coded pool. Each passes as it is, and fails with the bugs that it is listed with.

use pflex_erasure::Scheme;
use pflex_proto::ids::{DeviceId, OperationId};

use super::{
    super::{
        Run, assert_detects, caught,
        store::{BLOCK, BLOCKS},
        trace,
        world::{MS, World},
    },
    script::{PG, chunk},
    shards::{Behaviour, Defect, shard_stack_of},
};
use crate::{
    ClientWrite, Event, Extent, Outcome, PgRejection, RequestId, WriteKind,
    erasure::{CodedEvent, SealReason},
    testing::bugs::Bug,
};

type Ended = Result<(u64, u64), String>;

/// With 2+1 these are the primary, the secondary, a holder without a replica, and the spare device.
const A: DeviceId = DeviceId(1);
const B: DeviceId = DeviceId(2);
const H: DeviceId = DeviceId(3);
const SPARE: DeviceId = DeviceId(4);

/// Delays are still random, so a scenario has a few fixed seeds.
const SEEDS: u64 = 4;

fn two_plus_one(seed: u64) -> Result<World, String> {
    World::scripted(seed, Scheme::ALL[0], false)
}

fn ensure(holds: bool, otherwise: impl FnOnce() -> String) -> Result<(), String> {
    holds.then_some(()).ok_or_else(otherwise)
}

fn assert_passes(run: Run, seeds: u64) {
    for seed in 1..=seeds {
        if let Err(broken) = caught(run, seed) {
            panic!("seed {seed}: {broken}\nthe last events:\n{}", trace::last_events(|| drop(caught(run, seed))));
        }
    }
}

macro_rules! scenarios {
    ($($name:ident: $run:ident $(detects $($bug:ident)+)?;)*) => {$(
        #[test]
        fn $name() {
            assert_passes($run, SEEDS);
            $($(assert_detects(Bug::$bug, 1, SEEDS, $run);)+)?
        }
    )*};
}

// After the macro, which they use.
mod crashes;
mod holders;

scenarios! {
    e1_e3_a_seal_waits_for_its_shards_and_omits_newer_writes: write_during_a_seal
        detects OrderBeforeShardsAreDurable SealOverWrites;
    e2_a_seal_that_skips_a_holder_restarts_its_audit: seal_behind_the_audit detects SkipAuditedHolder;
    e2_e6_holders_and_deletions_wait_for_the_watermark: write_that_may_be_undone
        detects CompleteBeforeWatermark DeleteBeforeWatermark;
    e4_a_seal_ends_when_the_tree_changes: merge_before_the_order detects SealAcrossTrees;
    e4_merges_wait_for_an_ordered_seal: merge_before_the_commit detects MergeBeforeSealCommits;
    e7_an_audit_leaves_a_seal_in_progress_alone: audit_during_a_seal detects AuditDeletesYoungStripes;
    e8_a_stripe_of_an_unmerged_layer_is_not_lost: unmerged_successor detects RebuildUnusedStripes;
    e8_a_damaged_row_keeps_its_shards_and_has_them_rebuilt: damaged_row detects DamagedRowIsEmpty;
    e9_seals_skip_a_holder_once_it_is_incomplete: seal_without_a_holder detects SkipCompleteHolder;
    e13_a_restarted_holder_is_audited: rolled_back_holder detects NoAuditAfterRestart;
    e14_a_forced_primary_keeps_the_stripe_that_replaced_its_own: forced_promotion detects DeleteBesideWeakStripe;
    e15_a_whole_chunk_can_be_cancelled: cancelled_whole_chunk detects IgnoreCancelOfWholeChunk;
    e15_a_whole_chunk_that_is_resent_is_ordered_once: resent_whole_chunk detects OrderWholeChunkUnchecked;
    e18_only_a_seal_for_space_uses_the_reserve: full_holder detects AnySealUsesReserve;
    a_whole_chunk_is_coded_at_once_or_else_replicated: whole_chunks;
    a_damaged_shard_stack_is_discarded_only_when_the_others_suffice: damaged_stack;
    a_forced_primary_takes_no_block_of_an_orphan_for_a_lost_one: salvage;
    a_scrub_rebuilds_bad_shards_and_finds_wrong_parity: scrubs;
    a_moved_position_is_copied_from_its_source: move_with_a_holder_down;
}

#[test]
fn every_erasure_pattern_is_read_and_rebuilt_or_else_fails() {
    assert_passes(erasure_patterns, Scheme::ALL.len() as u64);
    assert_detects(Bug::TrustShards, 1, 1, erasure_patterns);
    assert_detects(Bug::SilenceIsLoss, 1, 1, erasure_patterns);
}

/// The seed chooses the scheme. Up to m holders fail in each way, and m + 1 lose their shards or refuse.
fn erasure_patterns(seed: u64) -> Ended {
    let scheme = Scheme::ALL[(seed - 1) as usize];
    let mut world = World::scripted(seed, scheme, false)?;
    world.write(chunk(0), 0, 1)?;
    world.write(chunk(0), 1, BLOCKS - 1)?;
    let intact = world.try_read(chunk(0))?;
    ensure(matches!(intact, Some(Outcome::Read { .. })), || format!("the local blocks read as {intact:?}"))?;
    let key = world.seal(chunk(0), SealReason::Age)?;
    let total = scheme.total_shards() as u32;
    let m = scheme.parity_shards();
    for pattern in (1..1_u32 << total).filter(|pattern| pattern.count_ones() as usize <= m + 1) {
        let failed: Vec<DeviceId> =
            (0..total).filter(|at| (pattern >> at) & 1 == 1).map(|at| DeviceId(at + 1)).collect();
        // With 8+2 the later data shards are only padding.
        let is_readable = failed.len() <= m || pattern.trailing_zeros() as usize >= BLOCKS.min(scheme.data_shards());
        let check = |world: &mut World, how: String, refusal| {
            let outcome = world.try_read(chunk(0))?;
            let expected = if is_readable { intact.clone() } else { Some(Outcome::Refused(refusal)) };
            ensure(outcome == expected, || format!("E10, E11: {scheme} with {failed:?} {how} reads {outcome:?}"))
        };
        world.pool_mut().permits = 0;
        let behaviours =
            if failed.len() <= m { &[Behaviour::Refuses, Behaviour::Silent][..] } else { &[Behaviour::Refuses] };
        for &behaviour in behaviours {
            failed.iter().for_each(|device| world.holder_mut(*device).behaviour = behaviour);
            check(&mut world, format!("{behaviour:?}"), PgRejection::Unrepaired)?;
            failed.iter().for_each(|device| world.holder_mut(*device).behaviour = Behaviour::Answers);
        }
        let saved: Vec<_> = failed.iter().map(|device| world.holder_mut(*device).shards.clone()).collect();
        world.pool_mut().expects_loss = failed.len() > m;
        for defect in [Some(Defect::Wrong), Some(Defect::Unreadable), None] {
            failed.iter().for_each(|device| world.spoil(*device, key, defect));
            check(&mut world, format!("{defect:?}"), PgRejection::Unreadable)?;
        }
        if failed.len() > m {
            failed.iter().zip(saved).for_each(|(device, shards)| world.holder_mut(*device).shards = shards);
            world.pool_mut().expects_loss = false;
        } else {
            world.pool_mut().permits = u64::MAX;
            world.audit(false)?;
            world.settle_shards()?;
        }
    }
    world.pool_mut().permits = u64::MAX;
    world.finish()
}

fn write_during_a_seal(seed: u64) -> Ended {
    let mut world = two_plus_one(seed)?;
    world.write(chunk(0), 0, 3)?;
    world.holder_mut(H).put_delay = 2_000 * MS;
    world.begin_seal(chunk(0), world.head(), SealReason::Age)?;
    world.wait(100)?;
    world.write(chunk(0), 1, 1)?;
    world.wait_until("the seal is ordered", |world| !world.stripes_on(A, chunk(0)).is_empty())?;
    world.finish()
}

fn seal_behind_the_audit(seed: u64) -> Ended {
    let mut world = two_plus_one(seed)?;
    world.write(chunk(0), 0, 2)?;
    world.write(chunk(1), 0, 2)?;
    world.reset_unaudited(H)?;
    world.pool_mut().permits = 1;
    world.wait(1_000)?;
    world.holder_mut(H).capacity = Some(0);
    world.seal(chunk(0), SealReason::Space)?;
    world.holder_mut(H).capacity = None;
    world.pool_mut().permits = u64::MAX;
    world.finish()
}

/// The write that kills a stripe is slow to become durable on the secondary, while a holder without it is audited.
fn write_that_may_be_undone(seed: u64) -> Ended {
    let mut world = two_plus_one(seed)?;
    world.write(chunk(0), 0, 1)?;
    world.seal(chunk(0), SealReason::Age)?;
    world.reset_unaudited(H)?;
    let durable_at = world.now + 900 * MS;
    world.nodes.get_mut(&B).expect("known node").flush_ends.insert(PG, durable_at);
    world.begin(0, (0, chunk(0)), 0, 1, false);
    world.wait_until("the stripe is dead", |world| world.stripes_on(A, chunk(0)).is_empty())?;
    world.pool_mut().permits = u64::MAX;
    world.finish()
}

/// Starts a slow seal of a snapshot's layer. The primary will not merge it into the head.
fn sealing_a_snapshot(seed: u64, put_ms: u64) -> Result<World, String> {
    let mut world = two_plus_one(seed)?;
    let frozen = world.head();
    world.write(chunk(0), 0, 2)?;
    world.take_snapshot()?;
    world.write(chunk(0), 3, 1)?;
    world.wait(1_000)?;
    world.holder_mut(H).put_delay = put_ms * MS;
    world.pool_mut().never_merges = Some(A);
    world.begin_seal(chunk(0), frozen, SealReason::Age)?;
    Ok(world)
}

fn merge_before_the_order(seed: u64) -> Ended {
    let mut world = sealing_a_snapshot(seed, 2_000)?;
    world.wait(100)?;
    world.delete_volume(1)?;
    world.wait(3_000)?;
    world.finish()
}

fn merge_before_the_commit(seed: u64) -> Ended {
    let mut world = sealing_a_snapshot(seed, 500)?;
    world.wait(400)?;
    world.network.block((A, B), world.now + 1_000 * MS);
    world.wait_until("the seal is ordered", |world| !world.stripes_on(A, chunk(0)).is_empty())?;
    world.delete_volume(1)?;
    world.wait(2_000)?;
    world.finish()
}

fn audit_during_a_seal(seed: u64) -> Ended {
    let mut world = sealing_a_snapshot(seed, 2_000)?;
    world.wait(500)?;
    world.audit(false)?;
    world.wait_until("the seal is ordered", |world| !world.stripes_on(A, chunk(0)).is_empty())?;
    world.finish()
}

/// The primary merges a stripe away and deletes it. Its successor still names it.
fn unmerged_successor(seed: u64) -> Ended {
    let mut world = two_plus_one(seed)?;
    world.write(chunk(0), 0, 2)?;
    let key = world.seal(chunk(0), SealReason::Age)?;
    world.take_snapshot()?;
    world.write(chunk(0), 0, 2)?;
    world.pool_mut().never_merges = Some(B);
    world.delete_volume(1)?;
    world.wait_until("it is deleted", |world| world.pool().holders.values().all(|it| it.shards.is_empty()))?;
    world.mdm.move_primary(PG, B);
    world.settle_shards()?;
    ensure(world.stripes_on(B, chunk(0)) == [key], || "the successor does not name the stripe".to_owned())?;
    world.finish()
}

fn damaged_row(seed: u64) -> Ended {
    let mut world = two_plus_one(seed)?;
    world.write(chunk(0), 0, BLOCKS)?;
    world.reset_unaudited(H)?;
    let pool = world.pool_mut();
    pool.damaged_row = Some(chunk(0));
    pool.permits = u64::MAX;
    world.finish()
}

fn seal_without_a_holder(seed: u64) -> Ended {
    let mut world = two_plus_one(seed)?;
    world.write(chunk(0), 0, 3)?;
    world.holder_mut(H).behaviour = Behaviour::Silent;
    let outcome = world.try_seal(chunk(0), SealReason::Age)?;
    ensure(outcome == Some(Outcome::Refused(PgRejection::Busy)), || format!("E9: a seal by age has {outcome:?}"))?;
    ensure(world.mdm.holders(PG)[2].is_complete, || "a seal by age changed the holders".to_owned())?;
    world.seal(chunk(0), SealReason::Space)?;
    ensure(!world.mdm.holders(PG)[2].is_complete, || "E9: the skipped holder is complete".to_owned())?;
    world.holder_mut(H).behaviour = Behaviour::Answers;
    world.finish()
}

fn rolled_back_holder(seed: u64) -> Ended {
    let mut world = two_plus_one(seed)?;
    world.write(chunk(0), 0, BLOCKS)?;
    world.settle_shards()?;
    world.wipe(H, 50 * MS, false);
    world.wait(8_000)?;
    ensure(!world.holder_mut(H).shards.is_empty(), || "E13: the lost shards of a holder are not rebuilt".to_owned())?;
    world.finish()
}

/// B misses a reseal, and is force-promoted while the only other holder of the new stripe is down.
fn forced_promotion(seed: u64) -> Ended {
    let mut world = two_plus_one(seed)?;
    world.write(chunk(0), 0, 3)?;
    let old = world.seal(chunk(0), SealReason::Age)?;
    world.crash(B, 12_000 * MS);
    let new = world.seal(chunk(0), SealReason::Space)?;
    world.wait_until("the old stripe is deleted", |world| !world.pool().holders[&H].shards.contains_key(&old))?;
    world.crash(A, 120_000 * MS);
    world.pool_mut().expects_loss = true;
    world.wait_until("B is back", |world| world.nodes[&B].up && world.mdm.joiners(PG) == [world.nodes[&B].member()])?;
    ensure(world.force_promotions()?.0 == 1, || "B was not promoted".to_owned())?;
    world.wait_until("B serves", |world| world.nodes[&B].pgs[&PG].is_serving())?;
    world.wait(3_000)?;
    ensure(world.holder_mut(H).shards.contains_key(&new), || "E14: the only copy of the data is deleted".to_owned())?;
    let outcome = world.try_read(chunk(0))?;
    ensure(outcome == Some(Outcome::Refused(PgRejection::Unrepaired)), || format!("E11: a read has {outcome:?}"))?;
    Ok((0, 0))
}

/// With 2+2, the replica on H misses a write of block 0 and a reseal. The old stripe is deleted on the three other
/// holders, and H is force-promoted.
fn salvage(seed: u64) -> Ended {
    let mut world = World::scripted(seed, Scheme::ALL[1], false)?;
    world.write(chunk(0), 0, 3)?;
    let old = world.seal(chunk(0), SealReason::Age)?;
    world.crash(H, 12_000 * MS);
    world.write(chunk(0), 0, 1)?;
    let orphan = world.seal(chunk(0), SealReason::Space)?;
    world.wait(1_000)?;
    [A, B].into_iter().for_each(|device| world.crash(device, 20_000 * MS));
    world.pool_mut().expects_loss = true;
    world.wait_until("H is back", |world| world.nodes[&H].up && world.mdm.joiners(PG) == [world.nodes[&H].member()])?;
    ensure(world.force_promotions()?.0 == 1, || "H was not promoted".to_owned())?;
    world.wait(20_000)?;
    let has_orphan = world.pool().holders.values().any(|holder| holder.shards.contains_key(&orphan));
    ensure(has_orphan && world.pool().salvages.is_empty(), || "the orphan is deleted or searched".to_owned())?;
    // Blocks 1 and 2 have the checksums of the lost ones, which does not show that they are the same.
    let request = world.own_request();
    let layer = world.head();
    world.step(H, PG, Event::Coded(Box::new(CodedEvent::Salvage(request, layer, old))))?;
    let outcome = world.outcome(H, request)?;
    ensure(outcome == Some(Outcome::Refused(PgRejection::Cancelled)), || format!("the salvage has {outcome:?}"))?;
    let outcome = world.try_read(chunk(0))?;
    ensure(outcome == Some(Outcome::Refused(PgRejection::Unreadable)), || format!("a read has {outcome:?}"))?;
    world.write(chunk(0), 0, 3)?;
    world.pool_mut().expects_loss = false;
    world.scrub_shards()?;
    world.finish()
}

fn scrubs(seed: u64) -> Ended {
    let mut world = World::scripted(seed, Scheme::ALL[1], false)?;
    world.write(chunk(0), 0, 3)?;
    world.pool_mut().spoils_parity = true;
    let inconsistent = world.seal(chunk(0), SealReason::Age)?;
    world.write(chunk(1), 0, 3)?;
    let key = world.seal(chunk(1), SealReason::Age)?;
    world.spoil(B, key, Some(Defect::Wrong));
    world.spoil(H, key, Some(Defect::Unreadable));
    let epoch = world.mdm.config(PG).epoch;
    world.pool_mut().expects_loss = true;
    world.scrub_shards()?;
    ensure(world.pool().inconsistent == [inconsistent], || "the wrong parity is not reported".to_owned())?;
    ensure(world.mdm.config(PG).epoch == epoch, || "a shard that was rebuilt at once cost an epoch".to_owned())?;
    world.pool_mut().expects_loss = false;
    world.seal(chunk(0), SealReason::Age)?;
    world.finish()
}

/// Sends the primary a whole chunk, always under the same operation id. It waits for a slow holder.
fn begin_whole_chunk(world: &mut World) -> Result<RequestId, String> {
    world.holder_mut(H).put_delay = 500 * MS;
    let request = world.own_request();
    let write = ClientWrite {
        request,
        epoch: world.mdm.config(PG).epoch,
        client: world.clients[1].key,
        operation: OperationId(1),
        low_water: OperationId(0),
        chunk: chunk(0),
        head: world.head_of(0).expect("it is never deleted"),
        extent: Extent { offset: 0, length: BLOCKS as u32 * BLOCK },
        kind: WriteKind::Data(vec![7; BLOCKS]),
        merge: false,
        creates_chunk: true,
        spare: false,
        fua: false,
        trace: None,
    };
    world.step(A, PG, Event::Write(write))?;
    world.wait(100)?;
    Ok(request)
}

fn resent_whole_chunk(seed: u64) -> Ended {
    let mut world = two_plus_one(seed)?;
    let first = begin_whole_chunk(&mut world)?;
    let resend = begin_whole_chunk(&mut world)?;
    let first = world.outcome(A, first)?;
    let resend = world.outcome(A, resend)?;
    let is_once = matches!(first, Some(Outcome::Written { .. })) && first == resend;
    ensure(is_once, || format!("E15: a write has {first:?}, and its resend {resend:?}"))?;
    world.settle_shards()?;
    Ok((0, 0))
}

fn cancelled_whole_chunk(seed: u64) -> Ended {
    let mut world = two_plus_one(seed)?;
    let request = begin_whole_chunk(&mut world)?;
    world.step(A, PG, Event::Cancel { request })?;
    let outcome = world.outcome(A, request)?;
    ensure(outcome == Some(Outcome::Refused(PgRejection::Cancelled)), || format!("E15: the write has {outcome:?}"))?;
    world.finish()
}

/// A holder has only its seal reserve left. Resealing a stripe that is half dead relieves it.
fn full_holder(seed: u64) -> Ended {
    let mut world = two_plus_one(seed)?;
    world.write(chunk(0), 0, BLOCKS)?;
    world.write(chunk(0), 0, 2)?;
    world.holder_mut(H).capacity = Some(4);
    let outcome = world.try_seal(chunk(0), SealReason::Age)?;
    let full = Some(Outcome::Refused(PgRejection::NoSpace { device: H }));
    ensure(outcome == full, || format!("E18: a seal by age has {outcome:?}"))?;
    world.write(chunk(1), 0, BLOCKS)?;
    ensure(world.stripes_on(A, chunk(1)).is_empty(), || "E18: a whole chunk used the reserve".to_owned())?;
    for _ in 0..3 {
        let outcome = world.try_seal(chunk(0), SealReason::Space)?;
        ensure(matches!(outcome, Some(Outcome::Written { .. })), || format!("E18: a seal for space has {outcome:?}"))?;
        world.settle_shards()?;
    }
    world.finish()
}

fn whole_chunks(seed: u64) -> Ended {
    let mut world = two_plus_one(seed)?;
    world.write(chunk(0), 0, BLOCKS)?;
    ensure(world.stripes_on(B, chunk(0)).len() == 1, || "a whole chunk is not coded".to_owned())?;
    world.holder_mut(H).behaviour = Behaviour::Silent;
    world.write(chunk(1), 0, BLOCKS)?;
    ensure(world.stripes_on(B, chunk(1)).is_empty(), || "a whole chunk is coded without a holder".to_owned())?;
    world.holder_mut(H).behaviour = Behaviour::Answers;
    world.finish()
}

fn damaged_stack(seed: u64) -> Ended {
    let mut world = two_plus_one(seed)?;
    world.write(chunk(0), 0, 2)?;
    let key = world.seal(chunk(0), SealReason::Age)?;
    world.pool_mut().destroyed.insert((H, key));
    world.holder_mut(H).damaged_stacks.insert(shard_stack_of(chunk(0)));
    world.holder_mut(B).behaviour = Behaviour::Refuses;
    world.audit(false)?;
    world.wait(5_000)?;
    ensure(world.holder_mut(H).shards.contains_key(&key), || "a stack that may be needed is discarded".to_owned())?;
    ensure(!world.mdm.holders(PG)[2].is_complete, || "a holder with a damaged stack is complete".to_owned())?;
    world.holder_mut(B).behaviour = Behaviour::Answers;
    world.finish()
}

/// Only the source has the position's shard while two other holders refuse, so it cannot be decoded.
fn move_with_a_holder_down(seed: u64) -> Ended {
    let mut world = two_plus_one(seed)?;
    world.write(chunk(0), 0, BLOCKS)?;
    for device in [A, B] {
        world.holder_mut(device).behaviour = Behaviour::Refuses;
    }
    world.mdm.move_holder(PG, world.mdm.holders(PG)[2], SPARE);
    world.wait_until("the move ends", |world| world.mdm.holders(PG)[2].device == SPARE)?;
    for device in [A, B] {
        world.holder_mut(device).behaviour = Behaviour::Answers;
    }
    world.finish()
}
