//! Deterministic cluster simulation: three devices, a model MDM, clients that resend, and faults of network, disks,
//! clocks and processes. The real state machine runs inside; only its environment is modelled.
//!
//! `PFLEX_SEED` runs one seed; `PFLEX_SIM_RUNS` sets how many consecutive seeds to run. A failing run prints its
//! seed and its last events; `PFLEX_SIM_TRACE` prints all. `coded` has the simulations of coded pools,
//! and `links` those of half-working networks.

mod aging;
mod client;
mod coded;
mod divergence;
mod effects;
mod faults;
mod grants;
mod id_map;
mod invariants;
mod linearizability;
mod links;
mod mdm;
mod network;
mod node;
mod pg_split;
mod replica_moves;
mod rng;
mod sabotage;
mod small_pages;
mod snapshots;
mod store;
mod trace;
mod traffic;
mod workload;
mod world;
mod zeros;

use pflex_checksum::testing::ShortChecksums;

use super::bugs::{Bug, PLANTED};
use crate::limits::GRANT_IDLE;
use faults::{disk_rollback::run_with_disk_rollback, frozen_device::run_with_a_frozen_device};
use invariants::Oracle;
use world::{MS, World};

/// The number of random seeds simulated by default: under a minute in an unoptimised build.
const DEFAULT_RUNS: u64 = 150;
/// A test reports this many failing seeds at most.
const MAX_FAILURES: usize = 12;
/// How long each simulation runs with client load and injected faults.
const FAULT_PHASE: u64 = 25_000 * MS;
/// How long the simulated cluster may take to recover fully after the injected faults end.
const RECOVERY: u64 = 60_000 * MS;

/// Runs the simulation for one random seed. Returns the number of completed operations and of events.
fn run(seed: u64) -> Result<(u64, u64), String> {
    run_in(World::new(seed, false), seed).map(|world| (world.finished_operations, world.next))
}

/// Runs one seed in a writeback pool (safety rule S14). Writes covered by a FLUSH or FUA must survive any power loss;
/// others may be lost only if the volatility id changes. Returns the number of completed operations and of memory
/// losses.
fn run_writeback(seed: u64) -> Result<(u64, u64), String> {
    run_in(World::new(seed, true), seed).map(|world| (world.finished_operations, world.memory_losses))
}

/// Runs one seed while replicas and primaries move. Returns the number of replicas moved and of old ones deleted.
fn run_with_moves(seed: u64) -> Result<(u64, u64), String> {
    let mut world = run_in(World::with_moves(seed), seed)?;
    let until = world.now + RECOVERY;
    world.run(until, |world| world.check_no_stale_chunks().is_ok())?;
    world.check_no_stale_chunks()?;
    Ok((world.mdm.moves_done, world.rebalancer.as_ref().map_or(0, |plans| plans.dropped)))
}

/// Runs one seed with a PG split. Returns the number of completed operations, and 1 if every node has split.
fn run_with_pg_split(seed: u64) -> Result<(u64, u64), String> {
    let world = run_in(World::with_pg_split(seed), seed)?;
    Ok((world.finished_operations, u64::from(world.nodes.values().all(|node| node.is_split))))
}

/// Runs one seed while clients zero chunks. Returns how many were already zeros, and how many of those once had data.
fn run_with_zeros(seed: u64) -> Result<(u64, u64), String> {
    let world = run_in(World::with_zeros(seed), seed)?;
    Ok(world.zeros.map_or((0, 0), |zeros| zeros.reported))
}

/// Runs one seed with snapshots, clones and layer merges. Returns the number of snapshots and clones, and of merges.
fn run_with_layers(seed: u64) -> Result<(u64, u64), String> {
    let world = run_in(World::with_layers(seed), seed)?;
    Ok(world.volumes.map_or((0, 0), |volumes| volumes.counts))
}

/// Runs one seed of one of the other scenarios with tiny list pages. Returns the number of pages that primaries
/// requested after the first, and of pages that followed another without a request.
fn run_with_small_pages(seed: u64) -> Result<(u64, u64), String> {
    let world = match seed % 7 {
        0 => return force_promotion_in(World::new(seed, false).with_small_pages(seed), seed).map(|_| (0, 0)),
        1 => World::new(seed, true),
        2 => World::with_moves(seed),
        3 => World::with_pg_split(seed),
        4 => World::with_layers(seed),
        5 => World::with_zeros(seed),
        _ => World::new(seed, false),
    };
    let world = run_in(world.with_small_pages(seed), seed)?;
    Ok(world.small_pages.map_or((0, 0), |pages| pages.counts))
}

/// Runs one seed of one of the other scenarios with space granted in advance. Returns the number of writes that drew a
/// chunk on a replica, and of those that drew blocks.
fn run_with_grants(seed: u64) -> Result<(u64, u64), String> {
    let world = match seed % 7 {
        0 => World::new(seed, true),
        1 => World::with_moves(seed),
        2 => World::with_pg_split(seed),
        3..=5 => World::with_layers(seed),
        _ => World::new(seed, false),
    };
    let mut world = run_in(world.with_grants(), seed)?;
    let idle = world.now + 2 * GRANT_IDLE.as_nanos() as u64;
    world.run(idle, |world| world.check_no_grants().is_ok())?;
    world.check_no_grants()?;
    Ok(world.grants.map_or((0, 0), |grants| grants.drawn))
}

fn run_in(mut world: World, seed: u64) -> Result<World, String> {
    // A coded pool decides for itself, because it needs checksums to find wrong shards.
    let _short = world.coded.is_none().then(ShortChecksums::begin);
    let end = world.now + FAULT_PHASE;
    world.run(end, |_| false)?;
    faults::heal(&mut world);
    settle(&mut world, "after the fault phase")?;
    if world.mdm.writeback {
        world.flush_everything();
        settle(&mut world, "after the flush")?;
    }
    if seed.is_multiple_of(3) {
        // Crash all nodes at once: every acknowledged write must be on disk.
        let devices: Vec<_> = world.nodes.keys().copied().collect();
        for device in devices {
            world.crash(device, 50 * MS);
        }
        let restarted = world.now + 200 * MS;
        world.run(restarted, |_| false)?;
        settle(&mut world, "after all restarted")?;
    }
    // Let the MDM apply the PG configuration changes that were proposed during the fault phase.
    let late = world.now + 3_000 * MS;
    world.run(late, |_| false)?;
    settle(&mut world, "after late proposals")?;
    faults::media_errors::corrupt_many(&mut world);
    world.oracle.faults_ended = true;
    world.read_everything();
    world.write_and_discard()?;
    settle(&mut world, "after reading everything")?;
    faults::media_errors::check_primaries_readable(&world)?;
    faults::media_errors::scrub_everything(&mut world);
    let until = world.now + RECOVERY;
    if !world.run(until, |world| world.to_scrub.is_empty())? {
        return Err(format!("not recovered: {:?} are not scrubbed", world.to_scrub));
    }
    let quiet = world.now + 1000 * MS;
    world.run(quiet, |_| false)?;
    for pg in world.mdm.pgs() {
        Oracle::check_identical(&world.nodes, pg, world.mdm.replicas(pg), world.tree().as_deref())?;
    }
    faults::media_errors::check_no_bad_blocks(&world)?;
    Oracle::check_no_reservations(&world.nodes)?;
    world.check_history()?;
    Ok(world)
}

/// Runs one seed with forced promotions (safety rule S12): nodes crash until some PGs have only stale replicas, those
/// are promoted, and the old replicas return under load. Returns the number of PGs promoted and of partly copied chunks
/// in them.
fn run_with_a_forced_promotion(seed: u64) -> Result<(u64, u64), String> {
    force_promotion_in(World::new(seed, false), seed)
}

fn force_promotion_in(mut world: World, seed: u64) -> Result<(u64, u64), String> {
    let calm = |world: &mut World, ms: u64| {
        let end = world.now + ms * MS;
        world.run(end, |_| false)
    };
    calm(&mut world, 3_000)?;
    let devices: Vec<_> = world.nodes.keys().copied().collect();
    let first = *world.rng.pick(&devices);
    // Stay down long enough to be removed, and be resyncing, or about to, when the others crash.
    let downtime = world.rng.between(4_000, 6_000);
    let joins = world.rng.between(0, 900);
    world.crash(first, downtime * MS);
    calm(&mut world, downtime)?;
    let half_copied = |world: &World| {
        let mut stores = world.nodes[&first].stores.values();
        stores.any(|store| store.applied.chunks.values().any(|chunk| chunk.version.is_none()))
    };
    let half_durable = |world: &World| {
        let mut stores = world.nodes[&first].stores.values();
        stores.any(|store| store.durable.chunks.values().any(|chunk| chunk.version.is_none()))
    };
    // In half of the simulations, crash the other replicas while a resync is copying a chunk.
    let until = world.now + 3_000 * MS;
    if seed.is_multiple_of(2) {
        world.run(until, half_copied)?;
        // The resyncing replica would still finish writing the chunk, so in half of these runs crash it too.
        if seed.is_multiple_of(4) {
            let written = world.now + 1_000 * MS;
            world.run(written, |world| half_durable(world))?;
            world.crash(first, 100 * MS);
        }
    } else {
        calm(&mut world, joins)?;
    }
    for device in devices.iter().filter(|device| **device != first) {
        world.crash(*device, 9_000 * MS);
    }
    calm(&mut world, 4_500)?;
    let done = world.force_promotions()?;
    // The old replicas return under load, and random faults resume.
    world.next_fault_after(6_000 * MS);
    calm(&mut world, 15_000)?;
    faults::heal(&mut world);
    settle(&mut world, "after the forced promotion")?;
    world.read_everything();
    settle(&mut world, "after reading everything")?;
    calm(&mut world, 1_000)?;
    for pg in world.mdm.pgs() {
        Oracle::check_identical(&world.nodes, pg, world.mdm.replicas(pg), world.tree().as_deref())?;
    }
    world.check_history()?;
    Ok(done)
}

/// Liveness check: runs until all replicas are in sync and all requests are answered.
fn settle(world: &mut World, when: &str) -> Result<(), String> {
    let until = world.now + RECOVERY;
    if world.run(until, |world| world.is_idle() && world.mdm.all_in_sync())? {
        return Ok(());
    }
    let mut stuck = Vec::new();
    for pg in world.mdm.pgs() {
        let replicas: Vec<_> = world
            .nodes
            .values()
            .filter_map(|node| Some((node.member().to_string(), node.pgs.get(&pg)?.status())))
            .collect();
        stuck.push(format!("{:?} joiners {:?}: {replicas:#?}", world.mdm.config(pg), world.mdm.joiners(pg)));
    }
    let pending: Vec<_> = world.clients.iter().map(|client| &client.pending).collect();
    Err(format!("not recovered {when}: requests {pending:#?}, PGs {}", stuck.join("\n")))
}

/// Runs one seed. Returns two counters, or the violation found.
type Run = fn(u64) -> Result<(u64, u64), String>;

/// Statistics summed over the simulation runs of several seeds.
struct Totals {
    runs: u64,
    counters: (u64, u64),
    /// `false` if the user chose the seeds, which may be too few for the checks on rare events.
    is_default: bool,
}

fn caught(run: Run, seed: u64) -> Result<(u64, u64), String> {
    std::panic::catch_unwind(|| run(seed)).unwrap_or_else(|_| Err("an assertion failed".to_owned()))
}

/// Runs the seeds that the environment asks for, or the first `runs`, and panics with the violations.
fn over_seeds(runs: u64, run: Run) -> Totals {
    let environment = |name| std::env::var(name).ok().map(|value| value.parse().expect("a whole number"));
    let first = pflex_proto::test_seed::seed_from_env();
    let requested = environment("PFLEX_SIM_RUNS");
    let start = first.unwrap_or(1);
    let runs = requested.unwrap_or(if first.is_some() { 1 } else { runs });
    assert!(runs > 0, "there is no seed to run");
    let mut counters = (0, 0);
    let mut failures = Vec::new();
    for seed in start..start + runs {
        match caught(run, seed) {
            Ok((one, other)) => counters = (counters.0 + one, counters.1 + other),
            Err(broken) => failures.push((seed, broken)),
        }
        if failures.len() == MAX_FAILURES {
            break;
        }
    }
    if let Some((first, _)) = failures.first() {
        let events = trace::last_events(|| drop(caught(run, *first)));
        let line = |(seed, broken): &(u64, String)| format!("seed {seed} (PFLEX_SEED={seed}): {broken}\n");
        panic!("{}the last events of seed {first}:\n{events}", failures.iter().map(line).collect::<String>());
    }
    println!("seeds {start}..{}: {counters:?}", start + runs);
    Totals { runs, counters, is_default: first.is_none() }
}

#[test]
fn no_seed_breaks_a_rule() {
    over_seeds(DEFAULT_RUNS, run);
}

#[test]
fn no_seed_breaks_a_rule_of_a_writeback_pool() {
    let Totals { runs, counters: (_, losses), is_default } = over_seeds(DEFAULT_RUNS * 2 / 3, run_writeback);
    assert!(!is_default || losses > runs, "{losses} losses of memory in {runs} runs");
}

#[test]
fn replicas_move_and_no_seed_breaks_a_rule() {
    let Totals { runs, counters: (arrived, dropped), is_default } = over_seeds(DEFAULT_RUNS / 2, run_with_moves);
    assert!(!is_default || (arrived > runs && dropped > runs), "{arrived} and {dropped} in {runs} runs");
}

#[test]
fn pgs_split_and_no_seed_breaks_a_rule() {
    let Totals { runs, counters: (_, split), is_default } = over_seeds(DEFAULT_RUNS / 2, run_with_pg_split);
    assert!(!is_default || split > runs * 9 / 10, "{split} of {runs} runs split their PGs");
}

#[test]
fn chunks_that_are_zeros_stay_so_and_no_seed_breaks_a_rule() {
    let Totals { runs, counters: (reported, written), is_default } = over_seeds(DEFAULT_RUNS / 2, run_with_zeros);
    assert!(
        !is_default || (reported > runs * 10 && written > runs * 10),
        "{reported}, {written} written before, in {runs} runs"
    );
}

#[test]
fn replicas_merge_layers_and_no_seed_breaks_a_rule() {
    let Totals { runs, counters: (taken, merged), is_default } = over_seeds(DEFAULT_RUNS / 2, run_with_layers);
    assert!(!is_default || (taken > runs * 10 && merged > runs * 10), "{taken} taken, {merged} merged, in {runs} runs");
}

#[test]
fn lists_have_many_pages_and_no_seed_breaks_a_rule() {
    let Totals { runs, counters: (requested, streamed), is_default } = over_seeds(DEFAULT_RUNS, run_with_small_pages);
    assert!(!is_default || (requested > runs * 5 && streamed > runs * 5), "{requested}, {streamed} in {runs} runs");
}

#[test]
fn space_is_granted_in_advance_and_no_seed_breaks_a_rule() {
    let Totals { runs, counters: (chunks, blocks), is_default } = over_seeds(DEFAULT_RUNS / 5, run_with_grants);
    assert!(!is_default || (chunks > runs * 10 && blocks > runs * 3), "{chunks}, {blocks} drawn in {runs} runs");
}

#[test]
fn after_a_forced_promotion_the_old_replicas_are_stale() {
    let Totals { runs, counters: (promoted, partial), is_default } =
        over_seeds(DEFAULT_RUNS / 3, run_with_a_forced_promotion);
    let enough = promoted > runs / 2 && partial > 0;
    assert!(!is_default || enough, "{promoted} PGs promoted, {partial} chunks partly copied in {runs} runs");
}

#[test]
fn a_rolled_back_replica_never_serves_as_primary() {
    let Totals { runs, counters: (older, excluded), is_default } = over_seeds(DEFAULT_RUNS / 3, run_with_disk_rollback);
    assert!(
        !is_default || (older > runs && excluded > runs),
        "{older} replicas were rolled back, {excluded} were detected"
    );
}

#[test]
fn no_request_waits_for_a_frozen_device_once_it_is_down() {
    let Totals { runs, counters: (finished, joined), is_default } =
        over_seeds(DEFAULT_RUNS / 5, run_with_a_frozen_device);
    assert!(!is_default || (finished > runs * 100 && joined > runs / 10), "{finished}, {joined} joins in {runs} runs");
}

#[test]
fn runs_are_deterministic() {
    for seed in 1..6 {
        assert_eq!(run(seed), run(seed), "seed {seed}");
        assert_eq!(run_writeback(seed), run_writeback(seed), "seed {seed}, writeback");
    }
}

/// Asserts that one of `seeds` seeds from `first` exposes `bug`. `first` saves minutes for rarely exposed bugs.
fn assert_detects(bug: Bug, first: u64, seeds: u64, run: Run) {
    PLANTED.set(Some(bug));
    // A simulation that merely hangs has not shown that the injected bug endangers data.
    let unsafe_run = |seed| run(seed).err().filter(|broken| !broken.starts_with("not recovered"));
    let found = (first..first + seeds).find_map(|seed| Some((seed, unsafe_run(seed)?)));
    PLANTED.set(None);
    let (seed, broken) = found.unwrap_or_else(|| panic!("{bug:?} was not detected in {seeds} seeds"));
    println!("{bug:?} detected by seed {seed}: {}", broken.lines().next().unwrap_or_default());
}

macro_rules! injected_bug_tests {
    ($run:ident; $($name:ident: $bug:ident within $seeds:literal $(from $first:literal)?),* $(,)?) => {$(
        #[test]
        fn $name() {
            assert_detects(Bug::$bug, [$($first,)? 1][0], $seeds, $run);
        }
    )*};
}

injected_bug_tests! { run;
    s42_blocks_that_are_compared_by_checksums_are_noticed: ChecksumAsDigest within 10,
    s1_skipped_reconciliation_is_noticed: SkipReconcile within 200,
    s2_an_old_incarnation_is_noticed: AcceptOldIncarnation within 200,
    s3_a_joiner_not_awaited_is_noticed: JoinerNotAwaited within 300,
    s4_a_gap_is_noticed: AcceptGap within 400,
    s4_an_early_acknowledgement_is_noticed: AckBeforeSecondary within 200,
    s4_a_leaked_reservation_is_noticed: KeepReservations within 200,
    s5_a_dirty_read_is_noticed: DirtyRead within 200,
    s5_a_read_without_lease_is_noticed: ReadWithoutLease within 200,
    s6_no_wait_for_leases_is_noticed: NoLeaseWait within 200,
    s6_leases_handed_back_too_early_are_noticed: ReturnLeasesTooEarly within 300,
    s8_a_timeout_taken_for_death_is_noticed: TimeoutIsProof within 1200 from 301,
    s7_a_forgotten_operation_is_noticed: ForgetOperations within 200,
    s7_an_undone_write_with_its_id_kept_is_noticed: KeepUndoneOperations within 300 from 640,
    s11_an_answer_before_activation_is_noticed: AnswerUnactivated within 400,
    s13_a_repair_with_another_version_is_noticed: RepairFromOtherVersion within 300,
    s13_a_timeout_taken_for_data_loss_is_noticed: TimeoutIsLoss within 300,
    s13_a_scrub_fix_without_the_chunk_lock_is_noticed: FixWithoutLock within 300,
    s13_a_repair_with_unverified_bytes_is_noticed: RepairUnverified within 200,
    s25_a_watermark_adopted_too_early_is_noticed: WatermarkDuringResync within 300,
    s10_a_missing_unsynced_mark_is_noticed: SkipUnsyncedMark within 200,
    s10_a_write_missed_during_listing_is_noticed: ForgetDirtyDuringList within 300,
}

injected_bug_tests! { run_writeback;
    s14_a_flush_with_an_old_volatility_id_is_noticed: FlushWithOldVolatility within 200,
    s14_a_flush_of_the_primary_alone_is_noticed: FlushPrimaryOnly within 200,
    s14_a_fua_write_answered_from_memory_is_noticed: AckFuaFromMemory within 200,
    s14_a_watermark_over_volatile_writes_is_noticed: WatermarkOfMemory within 300,
    s14_a_volatility_id_kept_after_memory_loss_is_noticed: KeepVolatility within 200 from 66,
    s2_a_restart_that_stays_in_sync_in_writeback_is_noticed: RestartStaysInSync within 200,
    s4_an_early_acknowledgement_is_noticed_in_writeback: AckBeforeSecondary within 200,
    s3_a_joiner_not_awaited_is_noticed_in_writeback: JoinerNotAwaited within 300,
}

injected_bug_tests! { run_with_small_pages;
    s1_a_reconciliation_of_one_page_is_noticed: ReconcileFirstPage within 200,
    s10_a_write_forwarded_before_its_chunk_is_compared_is_noticed: ForwardUncompared within 200,
    s10_a_range_that_is_never_compared_is_noticed: SkipRestOfRange within 200,
    s10_a_forgotten_chunk_that_was_not_copied_is_noticed: ForgetSkippedChunks within 200,
    s10_a_write_missed_between_pages_is_noticed: ForgetDirtyDuringList within 200,
}

injected_bug_tests! { run_with_grants;
    s4_an_overdrawn_grant_is_noticed: OverdrawGrant within 50,
    s4_a_leaked_grant_is_noticed: KeepGrant within 50,
}

injected_bug_tests! { run_with_zeros;
    s13_zeros_that_may_be_undone_are_noticed: ZerosInFlight within 200,
    s13_zeros_without_a_lease_are_noticed: ZerosWithoutLease within 200,
}

injected_bug_tests! { run_with_moves;
    a_replica_dropped_before_its_replacement_is_in_sync_is_noticed: DropLeaving within 100,
    s19_chunks_dropped_before_the_row_are_noticed: DropChunksFirst within 100,
    a_partly_deleted_replica_in_service_is_noticed: UsePartlyDeleted within 300 from 121,
    s25_a_deleted_replica_that_keeps_its_watermark_is_noticed: KeepWatermarkOfDeleted within 300,
}

injected_bug_tests! { run_with_pg_split;
    s25_a_child_pg_without_its_operations_is_noticed: SplitForgetsOperations within 300,
    s25_a_child_pg_without_its_sequences_is_noticed: SplitForgetsOrder within 300 from 418,
    s25_a_child_pg_without_its_lease_grants_is_noticed: SplitForgetsGrants within 300,
    s25_a_role_kept_during_a_split_is_noticed: SplitKeepsRole within 300 from 91,
}

injected_bug_tests! { run_with_layers;
    l8_a_read_that_waits_only_for_its_own_layer_is_noticed: ReadByLayer within 300 from 60,
    s42_layers_that_are_compared_by_checksums_are_noticed: ChecksumAsDigest within 10,
    l11_a_replica_that_merges_by_a_tree_of_its_own_is_noticed: MergeUnknown within 300,
    l11_a_replica_that_merges_before_the_map_is_in_force_is_noticed: MergeBeforeMap within 300 from 405,
    s10_writes_that_a_resync_forgets_after_its_precopy_are_noticed: ForgetWritesDuringPrecopy within 300,
    l14_a_queued_write_without_a_reservation_is_noticed: SkipReservation within 200,
}

injected_bug_tests! { run_with_a_forced_promotion;
    s25_a_watermark_from_before_a_forced_promotion_is_noticed: IgnoreWatermarkVolatility within 200,
}

injected_bug_tests! { run_with_a_frozen_device;
    s10_an_unresponsive_joiner_that_is_kept_is_noticed: KeepUnresponsiveJoiner within 30,
}

injected_bug_tests! { run_with_disk_rollback;
    s26_trust_in_older_files_is_noticed: TrustOldFiles within 50,
}
