//! The replication invariants that must hold at every step of every simulation run.

use std::collections::{BTreeMap, HashMap};

use pflex_proto::ids::{ChunkId, DeviceId, OperationId, PgId, Sequence, Version};
use pflex_proto::layer_tree::Tree;

use super::{
    client::{Action, Pending},
    id_map::IdMap,
    node::Node,
    pg_split::PgLayout,
    store::{BLOCKS, Chunk, Data, Image, layers::stack_of},
};
use crate::{ClientKey, Outcome, PgRejection, RoleName};

/// What the simulator records in order to check the replication invariants.
pub(super) struct Oracle {
    layout: PgLayout,
    /// The content first seen for each chunk version; every replica with that version must match it (safety rule S4).
    contents: HashMap<(ChunkId, Version), Chunk>,
    /// The version with which each client write was first acknowledged; resends must get the same one (safety rule S7).
    executed: HashMap<(ClientKey, OperationId), Version>,
    /// The highest committed write sequence that a serving primary of each PG had (safety rule S1).
    committed: IdMap<PgId, Sequence>,
    /// The simulator has stopped injecting faults, so every in-sync replica is reachable.
    pub(super) faults_ended: bool,
}

impl Oracle {
    pub(super) fn new(layout: PgLayout) -> Self {
        let contents = HashMap::new();
        let executed = HashMap::new();
        let committed = IdMap::default();
        Self { layout, contents, executed, committed, faults_ended: false }
    }

    /// Checks that a changed chunk has the same content as every other replica with that version (safety rule S4).
    pub(super) fn check_versions(
        &mut self,
        pg: PgId,
        image: &Image,
        id: ChunkId,
        tree: Option<&Tree>,
    ) -> Result<(), String> {
        let chunk = image.chunks.get(&id);
        if let Some((chunk, version)) = chunk.and_then(|chunk| Some((chunk, chunk.version?))) {
            let known = self.contents.entry((id, version)).or_insert_with(|| chunk.clone());
            let same = match tree {
                None => known.blocks == chunk.blocks,
                // Replicas may have merged snapshot layers differently and at different times (layer rule L11).
                Some(tree) => known.live_layers(tree, id.index) == chunk.live_layers(tree, id.index),
            };
            if !same {
                return Err(format!("S4: pg {pg} chunk {id} {version} is {chunk:?} here, {known:?} elsewhere"));
            }
        }
        Ok(())
    }

    /// Checks a primary's claim that a block is lost: every other in-sync replica that it knows of must lack the block
    /// too (safety rule S13).
    pub(super) fn check_unreadable(
        &self,
        nodes: &BTreeMap<DeviceId, Node>,
        device: DeviceId,
        pg: PgId,
        chunk: ChunkId,
    ) -> Result<(), String> {
        let in_sync = nodes[&device].pgs[&pg].config().map(|config| config.in_sync.clone()).unwrap_or_default();
        let others: Vec<_> = in_sync.iter().filter(|member| member.device != device).collect();
        let store = |device: DeviceId| nodes[&device].store_with(chunk, self.layout);
        // Match the unreadable block in any snapshot layer of its chunk.
        let is_same_block = |(of, at): &(ChunkId, usize), block| stack_of(*of) == chunk && *at == block;
        let bad = |device: DeviceId, block| {
            store(device).is_some_and(|store| store.applied.bad.iter().any(|at| is_same_block(at, block)))
        };
        // Under load, the primary's bad block may have been overwritten since.
        let lost =
            |block| (bad(device, block) || !self.faults_ended) && others.iter().all(|member| bad(member.device, block));
        if !(0..BLOCKS).any(lost) {
            return Err(format!("S13: pg {pg}: {device} reports {chunk} as lost, but an in-sync replica has it"));
        }
        Ok(())
    }

    /// Forgets executed operations after a forced promotion, which may make resends run again (safety rule S12).
    pub(super) fn forget_operations(&mut self) {
        self.executed.clear();
    }

    pub(super) fn check_executed(
        &mut self,
        client: ClientKey,
        operation: OperationId,
        version: Version,
    ) -> Result<(), String> {
        let first = *self.executed.entry((client, operation)).or_insert(version);
        if first != version {
            return Err(format!("S7: {client:?} {operation:?} was executed as {first} and as {version}"));
        }
        Ok(())
    }

    /// Checks that no replica's watermark exceeds what a primary has committed (safety rule S1).
    pub(super) fn check_watermark(
        &mut self,
        nodes: &BTreeMap<DeviceId, Node>,
        device: DeviceId,
        pg: PgId,
    ) -> Result<(), String> {
        let Some(status) = nodes[&device].pgs.get(&pg).map(|replica| replica.status()) else { return Ok(()) };
        let whole = self.committed.get(&self.layout.parent(pg)).copied().unwrap_or_default();
        let committed = self.committed.entry(pg).or_default();
        // A PG created by a split inherits its parent's watermark.
        *committed = (*committed).max(whole);
        if status.role == RoleName::Serving {
            *committed = (*committed).max(status.committed);
        } else if status.committed > *committed {
            return Err(format!("S1: pg {pg} on {device}: watermark {} above {committed}", status.committed));
        }
        Ok(())
    }

    /// Checks a simulated primary's reply to a client against the replication invariants.
    pub(super) fn check_reply(
        &mut self,
        now: u64,
        nodes: &BTreeMap<DeviceId, Node>,
        device: DeviceId,
        (pg, chunk): (PgId, ChunkId),
        outcome: &Outcome<Data>,
        pending: Option<&Pending>,
    ) -> Result<(), String> {
        // A node that has not split yet may serve the chunk in the parent PG. A FLUSH names a PG, not a chunk.
        let is_flush = matches!(outcome, Outcome::Flushed { .. });
        let here =
            |node: &Node| if is_flush { pg } else { PgLayout { is_split: node.is_split, ..self.layout }.pg_of(chunk) };
        let store =
            |device: DeviceId, chunk| nodes[&device].store_with(chunk, self.layout).expect("a member has a store");
        match outcome {
            Outcome::Refused(PgRejection::Unreadable) => return self.check_unreadable(nodes, device, pg, chunk),
            Outcome::Refused(_) => return Ok(()),
            Outcome::Read { .. } => {
                let config = nodes[&device].pgs[&pg].config();
                let newer = nodes.values().filter(|node| node.may_read(now, here(node)));
                let newer = newer.filter_map(|node| node.pgs[&here(node)].config()).map(|config| config.epoch).max();
                if newer > config.map(|config| config.epoch) {
                    return Err(format!("I3: pg {pg}: a read is answered by {device} while {newer:?} is served"));
                }
            }
            // S14: every write acknowledged before the FLUSH must be durable on all in-sync replicas.
            Outcome::Flushed { .. } => {
                let Some(Action::Flush(_, covered)) = pending.map(|pending| &pending.action) else { return Ok(()) };
                let config = nodes[&device].pgs[&pg].config().expect("a serving primary has a configuration");
                let in_sync =
                    config.in_sync.iter().filter(|member| nodes[&member.device].counts_in(config, self.layout));
                for (member, (chunk, version)) in in_sync.flat_map(|member| covered.iter().map(move |of| (member, of)))
                {
                    // Skip chunks that a PG split moved: it made them durable, and the linearizability check shows any
                    // loss.
                    if (PgLayout { is_split: nodes[&member.device].is_split, ..self.layout }).pg_of(*chunk) != pg {
                        continue;
                    }
                    let stored = store(member.device, *chunk).durable.chunks.get(chunk);
                    if stored.is_none_or(|stored| stored.version.is_none_or(|has| has < *version)) {
                        return Err(format!(
                            "S14: pg {pg}: {version} of {chunk} is flushed, {member} has {:?}",
                            stored.map(|stored| stored.version)
                        ));
                    }
                }
            }
            // S4: every in-sync replica must have this or a later version durably. In a writeback pool, memory suffices
            // (unless that incarnation has ended), except for FUA writes (safety rule S14). Replicas that were moved
            // and deleted without this primary's knowledge do not count.
            Outcome::Written { version, .. } => {
                let config = nodes[&device].pgs[&pg].config().expect("a serving primary has a configuration");
                let durable = !config.writeback || pending.is_some_and(|pending| pending.fua);
                for member in
                    config.in_sync.iter().filter(|member| nodes[&member.device].counts_in(config, self.layout))
                {
                    let node = &nodes[&member.device];
                    if !durable && (!node.up || node.member() != *member) {
                        continue;
                    }
                    let store = store(member.device, chunk);
                    let stored = if durable { &store.durable } else { &store.applied }.chunks.get(&chunk);
                    if stored.is_none_or(|stored| stored.version.is_none_or(|has| has < *version)) {
                        return Err(format!(
                            "S4: pg {pg}: {version} of {chunk} is acknowledged, {member} has {:?}",
                            stored.map(|stored| stored.version)
                        ));
                    }
                }
            }
        }
        let serving: Vec<_> = nodes
            .values()
            .filter(|node| node.may_read(now, here(node)))
            .map(|node| node.member().to_string())
            .collect();
        if serving.len() > 1 {
            return Err(format!("I3: pg {pg} is served by {serving:?}"));
        }
        Ok(())
    }

    /// Checks that no space is reserved once no write is waiting (safety rule S4).
    pub(super) fn check_no_reservations(nodes: &BTreeMap<DeviceId, Node>) -> Result<(), String> {
        for (device, node) in nodes {
            for (pg, store) in &node.stores {
                if !store.reserved.is_empty() || store.reserved_slots > 0 {
                    let chunks = &store.reserved;
                    let blocks = store.reserved_slots;
                    return Err(format!("S4: pg {pg} on {device} leaks reservations: {chunks:?}, {blocks} blocks"));
                }
            }
        }
        Ok(())
    }

    /// Checks that no chunk is deleted from a replica whose PG configuration is still persisted (safety rule S19).
    pub(super) fn check_no_partial_replicas(&self, node: &Node) -> Result<(), String> {
        let is_partial = |store: &&super::store::PgStore| store.row && store.dropped > 0;
        match node.stores.iter().find(|(_, store)| is_partial(store)) {
            Some((pg, _)) => {
                Err(format!("S19: pg {pg} on {}: a partly deleted replica has a configuration row", node.device))
            }
            None => Ok(()),
        }
    }

    /// Checks that idle in-sync replicas are identical (invariant I4).
    pub(super) fn check_identical(
        nodes: &BTreeMap<DeviceId, Node>,
        pg: PgId,
        devices: &[DeviceId],
        tree: Option<&Tree>,
    ) -> Result<(), String> {
        let images: Vec<_> = devices.iter().map(|device| (device, &nodes[device].stores[&pg].durable)).collect();
        let live = |image: &Image| {
            let of = |(id, chunk): (&ChunkId, &Chunk)| {
                (*id, chunk.version, tree.map(|tree| chunk.live_layers(tree, id.index)))
            };
            image.chunks.iter().map(of).collect::<Vec<_>>()
        };
        for pair in images.windows(2) {
            let one = pair[0].1;
            let other = pair[1].1;
            if live(one) != live(other) || (tree.is_none() && one.chunks != other.chunks) {
                return Err(format!(
                    "I4: pg {pg}: {} has {:?}, {} has {:?}",
                    pair[0].0, pair[0].1.chunks, pair[1].0, pair[1].1.chunks
                ));
            }
        }
        Ok(())
    }
}
