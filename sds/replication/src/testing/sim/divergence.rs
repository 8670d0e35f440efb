//! Forces the case for which L9 limits how far replicas differ. Random faults reach it in one of 800 seeds.

use pflex_proto::ids::DeviceId;

use super::{
    over_seeds, settle,
    store::BLOCKS,
    workload::chunk,
    world::{MS, World},
};
use crate::testing::bugs::{Bug, PLANTED};

const SEEDS: u64 = 50;

/// Two volumes overwrite a whole chunk of one stack while the primary reaches no secondary. Then all lose power.
fn run(seed: u64) -> Result<(u64, u64), String> {
    let mut world = World::new(seed, false);
    world.faulty = false;
    world.decays = false;
    world.has_partial_writes = false;
    world.add_two_clones(seed);
    let pg = world.mdm.pgs()[0];
    let write_both = |world: &mut World| {
        for volume in [0, 1] {
            world.begin(0, (volume, chunk(pg, 0)), 0, BLOCKS, false);
        }
    };
    // An overwrite needs no reservation, so the primary can order it alone.
    write_both(&mut world);
    settle(&mut world, "after the first writes")?;
    let until = world.now + 500 * MS;
    for pair in world.pairs() {
        world.network.block(pair, until);
        world.disconnect(pair);
    }
    write_both(&mut world);
    world.serve_pending(0)?;
    world.run(world.now + 250 * MS, |_| false)?;
    let devices: Vec<DeviceId> = world.nodes.keys().copied().collect();
    for device in devices {
        world.crash(device, 250 * MS);
    }
    settle(&mut world, "after the power loss")?;
    world.read_everything();
    settle(&mut world, "after reading everything")?;
    world.check_history()?;
    Ok((world.finished_operations, 0))
}

#[test]
fn writes_to_two_layers_wait_for_each_other() {
    over_seeds(SEEDS, run);
}

#[test]
fn l9_replicas_that_differ_by_too_much_are_noticed() {
    PLANTED.set(Some(Bug::NoDivergenceLimit));
    let missed: Vec<_> = (1..=SEEDS).filter(|seed| !run(*seed).is_err_and(|why| why.starts_with("L9"))).collect();
    PLANTED.set(None);
    assert_eq!(missed, [0; 0], "the seeds that do not expose the bug");
}
