//! A device freezes under load: its connections stay open, but it answers nothing. Once it is declared lost, no request
//! may wait for it, even if it had just returned and was being resynced or proposed as in sync.

use crate::testing::sim::{
    faults,
    rng::Rng,
    world::{MS, World},
};

/// By this time the device is declared lost, its leases have expired, and new primaries have taken over.
const TAKEN_OVER: u64 = 10_000 * MS;
/// How long the simulated device stays unresponsive after the other replicas have taken over.
const WATCHED: u64 = 15_000 * MS;
/// Maximum request latency once other replicas have taken over from a hung device. Allows for resent messages.
const MAX_LATENCY: u64 = 3_000 * MS;

/// Returns the operations completed during the freeze, and the device's resyncs in progress when it froze.
pub(crate) fn run_with_a_frozen_device(seed: u64) -> Result<(u64, u64), String> {
    let mut world = World::new(seed, seed.is_multiple_of(4));
    world.no_faults = true;
    world.decays = false;
    // A separate random generator, so that these draws do not change the rest of the seed's run.
    let mut moments = Rng::new(seed ^ 0xf0_5e11);
    run_without_faults(&mut world, 3_000)?;
    let devices: Vec<_> = world.nodes.keys().copied().collect();
    let device = *moments.pick(&devices);
    if !seed.is_multiple_of(3) {
        // The simulated device first has an outage, so that it hangs while rejoining its PGs.
        world.pause(device, moments.between(3_500, 9_000) * MS);
        let back = world.nodes[&device].paused_until;
        world.run(back, |_| false)?;
        run_without_faults(&mut world, moments.between(1, 2_500))?;
    }
    let joins = world.mdm.pgs().into_iter().filter(|pg| world.mdm.joiners(*pg).iter().any(|one| one.device == device));
    let joins = joins.count() as u64;
    let before = world.finished_operations;
    world.pause(device, TAKEN_OVER + WATCHED);
    let end = world.now + TAKEN_OVER + WATCHED;
    run_without_faults(&mut world, TAKEN_OVER / MS)?;
    while world.now + MAX_LATENCY < end {
        let waiting = |world: &World| -> Vec<(usize, u64)> {
            let clients = world.clients.iter().enumerate();
            clients.flat_map(|(client, of)| of.pending.keys().map(move |pending| (client, *pending))).collect()
        };
        let outstanding = waiting(&world);
        run_without_faults(&mut world, MAX_LATENCY / MS)?;
        let stuck: Vec<_> = waiting(&world).into_iter().filter(|one| outstanding.contains(one)).collect();
        if !stuck.is_empty() {
            let pgs: Vec<_> =
                stuck.iter().map(|(client, pending)| world.clients[*client].pending[pending].pg).collect();
            let configs: Vec<_> = pgs.iter().map(|pg| world.mdm.config(*pg).clone()).collect();
            return Err(format!("stuck while {device} is frozen: requests to {pgs:?}: {configs:?}"));
        }
    }
    let finished = world.finished_operations - before;
    world.run(end, |_| false)?;
    faults::heal(&mut world);
    crate::testing::sim::settle(&mut world, "after the device resumed")?;
    world.check_history()?;
    Ok((finished, joins))
}

fn run_without_faults(world: &mut World, ms: u64) -> Result<bool, String> {
    let end = world.now + ms * MS;
    world.run(end, |_| false)
}
