//! Drives a pair of replicas through power losses, with honest disks and with planted faults.

use super::*;

async fn run_scenario(seed: u64, kind: Scenario, fault: Option<InjectedFault>) {
    let writeback = kind == Scenario::Writeback;
    let mut pair = Pair::new(seed, kind);
    pair.serve().await;
    // Write enough that journal checkpoints have begun.
    for index in 0..250 {
        if index == 240 {
            pair.first_snapshot();
        }
        pair.write(index % CHUNKS, BlockRange::new((index % 16) as u16 * 15, 15).expect("inside"), index as u32 + 1);
        pair.run_until_idle().await;
    }
    for replica in &mut pair.replicas {
        // With even seeds the caches hold about two changed rows, so writes also wait for checkpoints.
        if seed.is_multiple_of(2) {
            replica.worker.store.set_memory_budget(MemoryBudget::of(8 << 10));
        }
        replica.device.set_manual(true);
        replica.meta.set_manual(true);
    }
    pair.fault = fault;
    if let Some(InjectedFault::Lie(disk_bug)) = fault {
        pair.replicas[1].device.set_durability_bug(disk_bug);
    }
    let mut power_losses = 0;
    let mut last = pair.boundary();
    while power_losses < POWER_LOSSES {
        pair.random_action().await;
        if power_losses >= POWER_LOSSES / 2 && pair.merged == 0 {
            pair.force_merge().await;
        }
        if pair.boundary() == std::mem::replace(&mut last, pair.boundary()) {
            continue;
        }
        power_losses += 1;
        let mut after = pair.after_power_loss();
        after.serve().await;
        after.check().await;
        // The restarted replicas must accept new writes.
        (0..CHUNKS).for_each(|index| after.write(index, BlockRange::new(7, 9).expect("inside"), 77));
        after.run_until_idle().await;
        assert!(after.history.values().all(|writes| writes.last().is_some_and(|write| write.answered)));
        if writeback {
            [pg(0), pg(1)].into_iter().for_each(|pg_id| after.flush(pg_id));
            after.run_until_idle().await;
            assert!(after.flushes.is_empty(), "a FLUSH hangs");
        }
        after.check().await;
    }
    pair.run_until_idle().await;
    assert!(pair.history.values().flatten().all(|write| write.answered) && pair.flushes.is_empty(), "nothing hangs");
    assert!(
        pair.replicas.iter().all(|replica| replica.worker.store.stats().checkpoints > 0),
        "the journals were checkpointed"
    );
    assert!(kind != Scenario::Layers || pair.merged > 0, "no replica has merged anything");
}

fn run(seed: u64, kind: Scenario, fault: Option<InjectedFault>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(tokio::task::LocalSet::new().run_until(run_scenario(seed, kind, fault)));
}

#[test]
fn power_loss_at_both_replicas_loses_no_acknowledged_write_and_leaves_them_equal() {
    let given = pflex_proto::test_seed::seed_from_env();
    for seed in given.map_or(vec![2, rand::random()], |seed| vec![seed]) {
        println!("PFLEX_SEED={seed}");
        run(seed, Scenario::Sync, None);
        run(seed, Scenario::Writeback, None);
        run(seed, Scenario::Layers, None);
    }
    // With this seed no snapshot layers are merged by chance, so the test has to force a merge.
    run(14_268_808_555_332_269_055, Scenario::Layers, None);
    // With this seed a snapshot is taken while writes wait for a reservation, and zeros overwrite them.
    run(13_140_256_218_999_812_031, Scenario::Layers, None);
}

#[test]
fn lying_disks_and_altered_writes_are_detected() {
    for (kind, fault) in [
        (Scenario::Sync, InjectedFault::Lie(DurabilityBug::WriteDurable)),
        (Scenario::Sync, InjectedFault::Lie(DurabilityBug::Sync)),
        (Scenario::Sync, InjectedFault::Altered),
        (Scenario::Writeback, InjectedFault::Lie(DurabilityBug::WriteDurable)),
        (Scenario::Writeback, InjectedFault::NoFlush),
        (Scenario::Layers, InjectedFault::Lie(DurabilityBug::WriteDurable)),
        (Scenario::Layers, InjectedFault::Altered),
    ] {
        let noticed = (1..=4).any(|seed| std::panic::catch_unwind(|| run(seed, kind, Some(fault))).is_err());
        assert!(noticed, "{fault:?} is not detected in scenario {kind:?}");
    }
}
