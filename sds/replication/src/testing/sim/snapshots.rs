//! A volume whose snapshots and clones are created and deleted under load, while replicas merge layers (layer rules L8
//! to L11, L14).
//!
//! The snapshot barrier is idealised: at one instant all unordered writes are cancelled and the volume gets a new head
//! everywhere. `worker` implements the real barrier; this tests only how replication handles layers. A snapshot is
//! correct if each block is what a read at that instant could have returned, so the history records it as such a read.
//!
//! Maps and their trees reach each device with a random delay. A replica merges only by a tree that all in-sync
//! replicas have applied, and only after it knows the epochs that were current when that permission was issued.

use std::collections::BTreeMap;
use std::sync::Arc;

use pflex_proto::ids::{ChunkId, DeviceId, Epoch, LayerId, PgId, VtreeId};
use pflex_proto::layer_tree::Tree;

use super::{
    client::{Action, Pending},
    linearizability::Moment,
    rng::Rng,
    store::{BLOCKS, Data, layers::blocks_of},
    world::{Item, MS, SimEvent, World},
};
use crate::{Effect, Event, Head, Round, Trees, WriteKind, primary::Phase, replica::Role, testing::bugs::Bug};

/// The bit position at which a simulated block's value encodes the number of the volume that wrote it.
const VOLUME: u32 = 42;
const SNAPSHOTS: usize = 3;
const CLONES: usize = 2;

/// The simulated volume with its snapshots and clones, and a random generator of their own.
pub(super) struct Volumes {
    rng: Rng,
    /// The snapshot layer trees at each cluster map revision.
    trees: Vec<Arc<Trees>>,
    tree: Tree,
    /// The simulated volume, snapshots and clones by number; the original volume is 0.
    all: BTreeMap<u32, Volume>,
    last: u32,
    permission: Arc<MergePermit>,
    /// The revision of the newest snapshot layer tree that was sent to each device.
    sent: BTreeMap<DeviceId, usize>,
    /// How many snapshots and clones the simulation took, and in how many chunks it merged layers.
    pub(super) counts: (u64, u64),
}

#[derive(Clone, Copy)]
struct Volume {
    head: LayerId,
    frozen: bool,
    /// When this snapshot, or the one this clone is based on, was taken.
    taken_at: Option<Moment>,
}

/// Permission to merge snapshot layers by a tree revision that all in-sync replicas have applied.
#[derive(Clone, Default, Debug)]
pub(super) struct MergePermit {
    tree: usize,
    /// The PG epochs at the time when merging snapshot layers was permitted.
    epochs: BTreeMap<PgId, Epoch>,
}

fn trees_of(tree: &Tree) -> Arc<Trees> {
    Arc::new([(VtreeId(1), Arc::new(tree.clone()))].into())
}

impl Volumes {
    pub(super) fn tree(&self) -> Arc<Tree> {
        Arc::new(self.tree.clone())
    }

    pub(super) fn tree_at(&self, revision: usize) -> &Tree {
        self.trees[revision].get(&VtreeId(1)).expect("every revision has the tree")
    }

    pub(super) fn newest(&self) -> usize {
        self.trees.len() - 1
    }

    fn settle(&mut self) {
        self.tree.retire_unused(&self.all.values().map(|volume| volume.head).collect());
        self.trees.push(trees_of(&self.tree));
    }

    fn pick(&mut self, of: impl Fn(&Volume) -> bool) -> Option<u32> {
        let some: Vec<u32> =
            self.all.iter().filter(|(number, volume)| **number > 0 && of(volume)).map(|(n, _)| *n).collect();
        (!some.is_empty()).then(|| *self.rng.pick(&some))
    }
}

impl World {
    /// Creates a simulation with snapshots and clones. Every third seed uses a writeback pool.
    pub(super) fn with_layers(seed: u64) -> Self {
        let mut world = Self::new(seed, seed.is_multiple_of(3));
        world.add_volume(seed, super::aging::tree(), LayerId(0));
        world.after(MS, SimEvent::Volumes);
        world
    }

    /// Gives the volume a tree of layers. `SimEvent::Volumes` starts its snapshots and clones.
    pub(super) fn add_volume(&mut self, seed: u64, tree: Tree, head: LayerId) {
        let first = Volume { head, frozen: false, taken_at: None };
        self.volumes = Some(Volumes {
            rng: Rng::new(seed ^ 0x001a_7e25),
            trees: vec![trees_of(&tree)],
            tree,
            all: [(0, first)].into(),
            last: 0,
            permission: Arc::default(),
            sent: BTreeMap::new(),
            counts: (0, 0),
        });
        for device in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.give_trees(device);
        }
    }

    /// Gives the pool two empty volumes of one tree, with the numbers 0 and 1.
    pub(super) fn add_two_clones(&mut self, seed: u64) {
        let mut tree = Tree::new();
        let [first, head] = [(); 2].map(|()| tree.add_layer(LayerId(0)).expect("a new tree has room"));
        self.add_volume(seed, tree, first);
        self.volumes.as_mut().expect("just added").all.insert(1, Volume { head, frozen: false, taken_at: None });
    }

    /// Returns whether other devices may merge snapshot layers by a tree that this device does not know yet.
    pub(super) fn is_behind(&self, device: DeviceId) -> bool {
        self.volumes.as_ref().is_some_and(|volumes| self.nodes[&device].trees < volumes.permission.tree)
    }

    pub(super) fn tree(&self) -> Option<Arc<Tree>> {
        self.volumes.as_ref().map(Volumes::tree)
    }

    /// Gives a restarted simulated device's replicas the snapshot layer trees persisted on it (layer rule L13).
    pub(super) fn give_trees(&mut self, device: DeviceId) {
        let (now, Some(volumes)) = (self.now, &self.volumes) else { return };
        let node = self.nodes.get_mut(&device).expect("known node");
        let clock = node.clock(now);
        let trees = &volumes.trees[node.trees];
        for core in node.pgs.values_mut() {
            core.base.max_divergence = if Bug::NoDivergenceLimit.is_planted() { u32::MAX } else { BLOCKS as u32 };
            core.base.chunk_blocks = BLOCKS as u32;
            core.handle(clock, &node.leases, Event::Trees(Arc::clone(trees)), &mut Vec::new());
        }
    }

    /// Picks the volume or snapshot for a simulated client's next IO, and returns whether it is read-only.
    pub(super) fn pick_volume(&mut self) -> (u32, bool) {
        let Some(volumes) = &mut self.volumes else { return (0, false) };
        let number = if volumes.rng.percent(50) { volumes.pick(|_| true).unwrap_or(0) } else { 0 };
        (number, volumes.all[&number].frozen)
    }

    pub(super) fn all_volumes(&self) -> Vec<u32> {
        self.volumes.as_ref().map_or(vec![0], |volumes| volumes.all.keys().copied().collect())
    }

    /// Returns the layer that a volume writes and the layers that it reads; `None` if the volume is deleted.
    pub(super) fn head_of(&self, number: u32) -> Option<Head> {
        let Some(volumes) = &self.volumes else { return Some(Head::default()) };
        let head = volumes.all.get(&number)?.head;
        Some(Head::layered(head, Arc::new(volumes.tree.view(head))))
    }

    /// Randomly takes a snapshot, creates a clone, deletes one of them, or disturbs a primary.
    pub(super) fn change_volumes(&mut self) -> Result<(), String> {
        let again = self.volumes.as_mut().map_or(0, |volumes| volumes.rng.between(20, 300));
        self.after(again * MS, SimEvent::Volumes);
        let Some(volumes) = &mut self.volumes else { return Ok(()) };
        let is_frozen = |volume: &Volume| volume.frozen;
        let snapshots = volumes.all.values().filter(|of| is_frozen(of)).count();
        let clones = volumes.all.values().filter(|of| !is_frozen(of)).count() - 1;
        match volumes.rng.below(12) {
            0..3 if snapshots < SNAPSHOTS && self.faulty => return self.take_snapshot(),
            3 if clones < CLONES && self.faulty => {
                let Some(of) = volumes.pick(is_frozen).map(|number| volumes.all[&number]) else { return Ok(()) };
                let head = volumes.tree.add_layer(of.head).map_err(|full| full.to_string())?;
                volumes.last += 1;
                volumes.all.insert(volumes.last, Volume { head, frozen: false, taken_at: of.taken_at });
                volumes.counts.0 += 1;
            }
            4..6 => {
                let Some(number) = volumes.pick(|_| true) else { return Ok(()) };
                return self.delete_volume(number);
            }
            6 if self.faulty => {
                self.crash_primary(self.mdm.pgs()[0]);
                return Ok(());
            }
            // Partition the primary from the MDM, so that it is replaced without knowing.
            7 if self.faulty && volumes.rng.percent(20) => {
                let pg = self.mdm.pgs()[0];
                let downtime = volumes.rng.between(3500, 6000) * MS;
                if let Some(primary) = self.mdm.config(pg).primary {
                    self.nodes.get_mut(&primary).expect("known node").mdm_blocked_until = self.now + downtime;
                }
                return Ok(());
            }
            _ => return Ok(()),
        }
        self.volumes.as_mut().expect("seen above").settle();
        Ok(())
    }

    pub(super) fn delete_volume(&mut self, number: u32) -> Result<(), String> {
        self.volumes.as_mut().expect("a world with layers").all.remove(&number);
        self.cancel_unordered()?;
        self.forget_volume(number);
        self.volumes.as_mut().expect("seen above").settle();
        Ok(())
    }

    pub(super) fn take_snapshot(&mut self) -> Result<(), String> {
        // An unresponsive simulated node could not pause its writes, so the snapshot would fail.
        if self.nodes.values().any(|node| node.up && self.now < node.paused_until) {
            return Ok(());
        }
        self.cancel_unordered()?;
        self.next += 1;
        let taken_at = Some(self.next);
        let volumes = self.volumes.as_mut().expect("a world with layers");
        let head = volumes.all[&0].head;
        let next = volumes.tree.add_layer(head).map_err(|full| full.to_string())?;
        volumes.last += 1;
        volumes.all.insert(volumes.last, Volume { head, frozen: true, taken_at });
        volumes.all.insert(0, Volume { head: next, frozen: false, taken_at: None });
        volumes.counts.0 += 1;
        volumes.settle();
        // Crash a primary while writes from before and after the snapshot are in flight.
        if volumes.rng.percent(40) {
            let pgs = self.mdm.pgs();
            let pg = *volumes.rng.pick(&pgs);
            self.crash_primary(pg);
        }
        Ok(())
    }

    fn crash_primary(&mut self, pg: PgId) {
        let Some(volumes) = &mut self.volumes else { return };
        let delay = volumes.rng.below(6 * MS);
        let back = volumes.rng.between(50, 900) * MS;
        if let Some(primary) = self.mdm.config(pg).primary {
            self.crash_after(delay, primary, back);
        }
    }

    /// Returns whether the next operation targets the hot chunk stack, to exercise the replica divergence limit (layer
    /// rule L9).
    pub(super) fn targets_hot_stack(&mut self) -> bool {
        self.volumes.as_mut().is_some_and(|volumes| volumes.rng.percent(40))
    }

    /// Cancels the writes that have no sequence number yet, so that none lands in a finished snapshot (layer rule L6).
    fn cancel_unordered(&mut self) -> Result<(), String> {
        let mut open: Vec<_> =
            self.requests.iter().map(|((device, request), (.., chunk))| (*device, *request, *chunk)).collect();
        open.sort_unstable();
        for (device, request, chunk) in open {
            let pg = self.pg_on(device, chunk);
            if self.nodes[&device].up && self.nodes[&device].pgs.contains_key(&pg) {
                self.step(device, pg, Event::Cancel { request })?;
            }
        }
        Ok(())
    }

    fn forget_volume(&mut self, number: u32) {
        for client in 0..self.clients.len() {
            let pending = &mut self.clients[client].pending;
            let before = pending.len();
            pending.retain(|_, pending| pending.volume != number || matches!(pending.action, Action::Flush(..)));
            for _ in pending.len()..before {
                self.after(MS, SimEvent::Call(client));
            }
        }
    }

    /// Records a read. A snapshot's blocks, and a clone's unwritten ones, count as read at the snapshot barrier.
    pub(super) fn record_read(
        &mut self,
        body: &Pending,
        block: usize,
        value: u64,
        returned: Moment,
    ) -> Result<(), String> {
        let Some(volumes) = self.volumes.as_ref().filter(|_| body.volume > 0) else {
            return self.history.read((body.register(), block), value, body.called, returned);
        };
        let Some(Volume { frozen, taken_at: Some(barrier_at), .. }) = volumes.all.get(&body.volume).copied() else {
            return Ok(());
        };
        if value >> VOLUME == u64::from(body.volume) {
            return self.history.read((body.register(), block), value, body.called, returned);
        }
        if !frozen {
            self.history.read((body.register(), block), 0, body.called, returned)?;
        }
        self.history.read((body.chunk, block), value, barrier_at, barrier_at)
    }

    /// Sends the devices the snapshot layer trees and the permissions to merge by them. Called on each MDM step.
    pub(super) fn send_trees(&mut self) {
        let Some(volumes) = &mut self.volumes else { return };
        let newest = volumes.newest();
        let mut in_force = newest;
        for pg in self.mdm.pgs() {
            for member in &self.mdm.config(pg).in_sync {
                in_force = in_force.min(self.nodes[&member.device].trees);
                in_force = self
                    .coded
                    .iter()
                    .flat_map(|coded| coded.unanswered(&self.mdm, member.device))
                    .fold(in_force, usize::min);
            }
        }
        if in_force > volumes.permission.tree {
            let epochs = self.mdm.pgs().into_iter().map(|pg| (pg, self.mdm.config(pg).epoch)).collect();
            volumes.permission = Arc::new(MergePermit { tree: in_force, epochs });
            // Force a race too narrow for random faults: a deposed primary runs on with an old map, and the others may
            // merge before they learn of their new primary.
            let behind = self.nodes.values().any(|node| node.up && node.trees < in_force);
            if behind && volumes.rng.percent(70) {
                let late = self.now + volumes.rng.below(2500 * MS);
                for device in self.nodes.keys() {
                    let arrives = self.watch_ends.entry(*device).or_default();
                    *arrives = (*arrives).max(late);
                }
            }
        }
        let permission = Arc::clone(&volumes.permission);
        for device in self.nodes.keys().copied().collect::<Vec<_>>() {
            if !self.nodes[&device].up {
                continue;
            }
            let delay = self.mdm_delay(device);
            let incarnation = self.nodes[&device].incarnation;
            let item = Item::MayMerge(Arc::clone(&permission));
            self.after(delay, SimEvent::ToNode(device, incarnation, item));
            let sent = self.volumes.as_mut().expect("seen above").sent.insert(device, newest);
            if sent != Some(newest) || self.nodes[&device].trees < newest {
                let arrives = self.watch_ends.entry(device).or_default();
                *arrives = (*arrives).max(self.now + delay);
                let when = *arrives;
                self.at(when, SimEvent::ToNode(device, incarnation, Item::Trees(newest)));
            }
        }
    }

    /// Delivers snapshot layer trees to a simulated device. Must precede the PG configurations of the same map.
    pub(super) fn deliver_trees(&mut self, device: DeviceId, revision: usize) -> Result<(), String> {
        let Some(volumes) = &self.volumes else { return Ok(()) };
        let trees = Arc::clone(&volumes.trees[revision]);
        let node = self.nodes.get_mut(&device).expect("known node");
        if revision <= node.trees {
            return Ok(());
        }
        node.trees = revision;
        self.everywhere(device, &Event::Trees(trees))
    }

    /// Merges the snapshot layers of some of a device's chunks. Called on each tick.
    pub(super) fn merge_some(&mut self, device: DeviceId) {
        if self.coded.as_ref().is_some_and(|coded| coded.never_merges == Some(device)) {
            return;
        }
        let Some(volumes) = &mut self.volumes else { return };
        let node = self.nodes.get_mut(&device).expect("known node");
        let mut merged = Vec::new();
        let permission = Arc::clone(&node.may_merge);
        let revision = if Bug::MergeUnknown.is_planted() { node.trees } else { permission.tree };
        let tree = Arc::clone(volumes.trees[revision].get(&VtreeId(1)).expect("every revision has the tree"));
        for (pg, store) in &mut node.stores {
            let epoch = node.pgs.get(pg).and_then(|core| core.epoch());
            let in_force = node.trees >= revision && epoch >= permission.epochs.get(pg).copied();
            if !in_force && !Bug::MergeBeforeMap.is_planted() {
                continue;
            }
            let compared = |chunk| node.pgs.get(pg).is_some_and(|core| !core.may_merge(chunk));
            for chunk in store.applied.chunks.keys().copied().collect::<Vec<_>>() {
                if !volumes.rng.percent(40) || compared(chunk) {
                    continue;
                }
                let named = store.applied.stripes(chunk);
                if store.merge(chunk, &tree) {
                    volumes.counts.1 += 1;
                    merged.push((*pg, chunk, named));
                }
            }
        }
        for (pg, chunk, before) in merged {
            self.on_row_changed(device, pg, chunk, &before);
        }
    }

    /// Checks that a secondary which is being reconciled differs by at most one chunk's blocks (layer rule L9). A late
    /// delta of a resync may arrive meanwhile, and is not bounded.
    pub(super) fn check_divergence(
        &self,
        device: DeviceId,
        pg: PgId,
        round: Round,
        chunk: ChunkId,
    ) -> Result<(), String> {
        let own = &self.nodes[&device].pgs[&pg];
        let Role::Primary(primary) = &own.role else { return Ok(()) };
        let Phase::Opening(reconcile) = &primary.phase else { return Ok(()) };
        let Some((peer, tree)) = reconcile.awaiting_delta(round, chunk).zip(own.base.tree_of(chunk)) else {
            return Ok(());
        };
        let node = &self.nodes[&peer.device];
        let is_current = node.pgs.get(&pg).is_some_and(|theirs| theirs.base.epoch() == own.base.epoch());
        if self.mdm.writeback || node.member() != peer || !is_current {
            return Ok(());
        }
        let [here, there] = [device, peer.device].map(|it| self.nodes[&it].stores[&pg].live_layers(chunk, &tree));
        let layers: std::collections::BTreeSet<_> = here.keys().chain(there.keys()).collect();
        let differing = |layer| {
            let [here, there] = [&here, &there].map(|layers| layers.get(layer).copied().unwrap_or_default());
            (0..BLOCKS).filter(|block| here[*block] != there[*block]).count()
        };
        if layers.into_iter().map(differing).sum::<usize>() > BLOCKS {
            return Err(format!("L9: pg {pg}: a replica differs from {device}'s by more than the size of {chunk}"));
        }
        Ok(())
    }

    /// Checks that a primary orders no write for which its own store has no space (layer rule L14).
    pub(super) fn check_reserved(&mut self, device: DeviceId, pg: PgId, effect: &Effect<Data>) -> Result<(), String> {
        let (Some(_), Effect::Apply { write, .. }) = (&self.volumes, effect) else { return Ok(()) };
        let node = self.nodes.get_mut(&device).expect("known node");
        let serves = node.pgs[&pg].is_serving();
        let store = node.stores.get_mut(&pg).expect("a replica has a store");
        let taken = std::mem::take(&mut store.taken);
        if write.layer == LayerId(0) || !serves || matches!(write.kind, WriteKind::Coded(_)) {
            return Ok(());
        }
        let stored = store.applied.chunks.get(&write.chunk);
        let has = stored.is_some_and(|stored| stored.is_allocated(write.layer, write.extent));
        if !has && (taken as usize) < blocks_of(write.extent).len() {
            return Err(format!("L14: pg {pg} on {device}: {write:?} is ordered without reserved space"));
        }
        Ok(())
    }
}
