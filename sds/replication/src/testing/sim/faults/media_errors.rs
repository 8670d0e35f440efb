//! Media errors and the scrubs that find them (safety rule S13). A block goes bad on one replica at a time, and reads
//! of it fail until it is rewritten.

use pflex_proto::ids::{ChunkId, DeviceId, PgId};
use pflex_proto::layer_tree::Tree;

use crate::{
    Body, Event, LayerBlock, ScrubOutcome,
    testing::sim::{
        node::Node,
        store::{BLOCKS, Data},
        world::World,
    },
};

/// Sometimes corrupts a block just before a request accesses its chunk.
pub(crate) fn corrupt_before_request(world: &mut World, device: DeviceId, pg: PgId, chunk: ChunkId) {
    if world.faulty && world.decay.percent(5) {
        let block = world.decay.below(BLOCKS as u64) as usize;
        corrupt(world, device, pg, chunk, block);
    }
}

/// Sometimes corrupts a block on the sender just as it compares the chunk (reconciliation or resync) or fetches another
/// of its blocks for a repair.
pub(crate) fn corrupt_before_message(world: &mut World, sender: DeviceId, pg: PgId, body: &Body<Data>) {
    if let Body::DigestsRequest { chunk, .. } | Body::FetchBlocks { chunk, .. } = body
        && world.faulty
        && world.decay.percent(5)
    {
        let block = world.decay.below(BLOCKS as u64) as usize;
        corrupt(world, sender, pg, *chunk, block);
    }
}

/// Makes many simulated blocks unreadable, each on one replica. Used after the random faults have ended.
pub(crate) fn corrupt_many(world: &mut World) {
    for pg in world.mdm.pgs() {
        let replicas = world.mdm.replicas(pg).to_vec();
        let chunks: Vec<ChunkId> = world.nodes[&replicas[0]].stores[&pg].applied.chunks.keys().copied().collect();
        for chunk in chunks {
            for block in 0..BLOCKS {
                let device = *world.decay.pick(&replicas);
                if world.decay.percent(50) {
                    corrupt(world, device, pg, chunk, block);
                }
            }
        }
    }
}

/// Corrupts one block, provided that another running in-sync replica has it.
fn corrupt(world: &mut World, device: DeviceId, pg: PgId, chunk: ChunkId, block: usize) {
    if !world.decays {
        return;
    }
    if let Some(tree) = world.tree() {
        return corrupt_layer(world, device, pg, chunk, block, &tree);
    }
    let store = |device: &DeviceId| world.nodes[device].store_with(chunk, world.layout);
    let bad = |device: &DeviceId| store(device).is_some_and(|store| store.applied.bad.contains(&(chunk, block)));
    let Some(version) = world.nodes[&device].stores.get(&pg).and_then(|store| store.version(chunk)) else { return };
    let others: Vec<DeviceId> = world.mdm.replicas(pg).iter().copied().filter(|other| *other != device).collect();
    let in_sync = &world.mdm.config(pg).in_sync;
    let has_it = |other: &DeviceId| {
        let node = &world.nodes[other];
        let same = store(other).is_some_and(|store| store.version(chunk) == Some(version));
        node.up && in_sync.contains(&node.member()) && same
    };
    let elsewhere = !others.iter().any(bad) && others.iter().any(has_it);
    if elsewhere && world.nodes[&device].stores[&pg].can_lose(chunk, block) {
        let node = world.nodes.get_mut(&device).expect("known node");
        node.stores.get_mut(&pg).expect("seen above").corrupt(chunk, block);
    }
}

/// Makes a simulated block unreadable in one of its chunk's snapshot layers.
fn corrupt_layer(world: &mut World, device: DeviceId, pg: PgId, chunk: ChunkId, block: usize, tree: &Tree) {
    let Some(store) = world.nodes[&device].stores.get(&pg) else { return };
    let layers = store.layers_with(chunk, tree, block);
    let Some(version) = store.version(chunk).filter(|_| !layers.is_empty() && store.is_idle(chunk)) else { return };
    let at = LayerBlock { layer: *world.decay.pick(&layers), block: block as u16 };
    let others = world.mdm.replicas(pg).iter().filter(|other| **other != device).map(|other| &world.nodes[other]);
    let in_sync = &world.mdm.config(pg).in_sync;
    let has_it = |node: &&Node| {
        let same = node.stores.get(&pg).is_some_and(|store| {
            store.version(chunk) == Some(version) && store.layers_with(chunk, tree, block).contains(&at.layer)
        });
        node.up && in_sync.contains(&node.member()) && same
    };
    let bad = |node: &&Node| node.stores.get(&pg).is_some_and(|store| store.bad_layers(chunk, tree).contains(&at));
    if !others.clone().any(|node| bad(&node)) && others.clone().any(|node| has_it(&node)) {
        let node = world.nodes.get_mut(&device).expect("known node");
        node.stores.get_mut(&pg).expect("seen above").corrupt_layer(chunk, tree, at);
    }
}

/// Makes all bad blocks readable again, because some may be on the only in-sync replica.
pub(crate) fn heal(world: &mut World) {
    for store in world.nodes.values_mut().flat_map(|node| node.stores.values_mut()) {
        store.applied.bad.clear();
        store.durable.bad.clear();
    }
}

/// Scrubs a random chunk occasionally, or the next chunk of `to_scrub` during the final full scrub.
pub(crate) fn scrub_sometimes(world: &mut World, device: DeviceId, pg: PgId) -> Result<(), String> {
    let wanted = world.to_scrub.keys().find(|(of, _)| *of == pg).map(|(_, chunk)| *chunk);
    let chunk = match wanted {
        Some(chunk) if world.mdm.config(pg).primary == Some(device) => Some(chunk),
        Some(_) => None,
        // A deposed primary with a stale map always scrubs: others may have merged layers that it has not.
        None if (world.decays || world.volumes.is_some())
            && world.faulty
            && (world.is_behind(device) || world.decay.percent(10)) =>
        {
            let store = world.nodes[&device].stores.get(&pg);
            let chunks: Vec<ChunkId> =
                store.into_iter().flat_map(|store| store.applied.chunks.keys().copied()).collect();
            (!chunks.is_empty()).then(|| *world.decay.pick(&chunks))
        }
        None => None,
    };
    let Some(chunk) = chunk else { return Ok(()) };
    let confirmed = world.decay.percent(50);
    // Any other difference must be reported, and fails the run.
    let keep = world.falsified.contains(&chunk).then_some(device);
    world.step(device, pg, Event::Scrub { chunk, confirmed, keep })
}

/// Checks a scrub result: replicas must be equal unless the test made them differ (invariant I4).
pub(crate) fn check_scrub(world: &mut World, pg: PgId, chunk: ChunkId, outcome: ScrubOutcome) -> Result<(), String> {
    let ScrubOutcome::Checked(found) = outcome else { return Ok(()) };
    if found.differing > 0 && !world.falsified.contains(&chunk) {
        return Err(format!("I4: pg {pg}: a scrub of {chunk} finds {found:?}"));
    }
    // Count down the scrubs still required for this chunk.
    if let Some(left) = world.to_scrub.get_mut(&(pg, chunk)) {
        *left -= 1;
        if *left == 0 {
            world.to_scrub.remove(&(pg, chunk));
        }
    }
    Ok(())
}

/// Schedules two scrubs of every chunk, after making some secondaries differ from their primaries.
pub(crate) fn scrub_everything(world: &mut World) {
    for pg in world.mdm.pgs() {
        let Some(primary) = world.mdm.config(pg).primary else { continue };
        let replicas = world.mdm.replicas(pg).to_vec();
        let chunks: Vec<ChunkId> = world.nodes[&primary].stores[&pg].applied.chunks.keys().copied().collect();
        for chunk in chunks {
            world.to_scrub.insert((pg, chunk), 2);
            if world.decay.percent(30) {
                let device = *world.decay.pick(&replicas);
                let block = world.decay.below(BLOCKS as u64) as usize;
                let store = &world.nodes[&device].stores[&pg];
                // An unreadable block has no content that could differ.
                if device != primary && store.version(chunk).is_some() && !store.applied.bad.contains(&(chunk, block)) {
                    world.falsified.insert(chunk);
                    let node = world.nodes.get_mut(&device).expect("known node");
                    node.stores.get_mut(&pg).expect("a replica has a store").falsify(chunk, block);
                }
            }
        }
    }
}

/// Checks that no replica has a bad block after the full scrub.
pub(crate) fn check_no_bad_blocks(world: &World) -> Result<(), String> {
    for (device, node) in &world.nodes {
        for (pg, store) in &node.stores {
            // Unreadable blocks do not matter in snapshot layers that nothing references.
            let is_missed =
                |tree: &Tree| store.applied.chunks.keys().any(|chunk| !store.bad_layers(*chunk, tree).is_empty());
            if world.tree().map_or(!store.applied.bad.is_empty(), |tree| is_missed(&tree)) {
                return Err(format!("S13: pg {pg} on {device}: scrubbed and not repaired: {:?}", store.applied.bad));
            }
        }
    }
    Ok(())
}

/// Checks that no primary has a bad block after everything was read.
pub(crate) fn check_primaries_readable(world: &World) -> Result<(), String> {
    if world.volumes.is_some() {
        // A block of a shared snapshot layer may be visible to no volume, and is then never read or repaired.
        return Ok(());
    }
    for pg in world.mdm.pgs() {
        let Some(primary) = world.mdm.config(pg).primary else { continue };
        let bad = &world.nodes[&primary].stores[&pg].applied.bad;
        if !bad.is_empty() {
            return Err(format!("S13: pg {pg} on {primary}: read and not repaired: {bad:?}"));
        }
    }
    Ok(())
}
