//! A model of a volume whose snapshots and clones are created and deleted, for the two-replica crash tests.
//!
//! The model never merges: a volume's expected content follows from the tree and from the writes to each layer.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use pflex_proto::{
    ids::{ChunkId, ChunkIndex, LayerId, PgId, VtreeId},
    layer_tree::{Tree, View},
};
use rand::{RngExt, seq::IndexedRandom};
use rand_chacha::ChaCha8Rng;

use super::{CHUNKS, Pair, Write, pg};
use crate::{
    checksummed_payload::Payload,
    replication::{Event, RequestId},
    store::BlockRange,
    worker::event_loop::Worker,
};

/// Maximum number of volumes, snapshots and clones in the power loss test; more would fill its disks.
const MAX_VOLUMES: usize = 4;

#[derive(Clone, Copy, PartialEq)]
struct Volume {
    head: LayerId,
    frozen: bool,
}

/// The power loss test's volume, snapshots and clones, with their tree of snapshot layers.
#[derive(Clone)]
pub(super) struct Volumes {
    pub(super) tree: Tree,
    all: Vec<Volume>,
}

/// The expected content (write tag) of each block of a chunk, by snapshot layer; tag 0 is zeros.
#[derive(Default)]
pub(super) struct Layers(BTreeMap<LayerId, Vec<Option<u32>>>);

impl Volumes {
    pub(super) fn new() -> Self {
        Self { tree: pflex_proto::near_wrap::tree(), all: vec![Volume { head: LayerId(0), frozen: false }] }
    }

    /// Randomly takes a snapshot, makes a clone or deletes a volume.
    pub(super) fn change(&mut self, random: &mut ChaCha8Rng) {
        let which = random.random_range(0..self.all.len());
        let Volume { head, frozen } = self.all[which];
        match random.random_range(0..3) {
            0 if self.all.len() < MAX_VOLUMES && !frozen => self.snapshot(which),
            1 if self.all.len() < MAX_VOLUMES && frozen => {
                self.all.push(Volume { head: self.tree.add_layer(head).expect("the tree is not full"), frozen: false });
            }
            // The test deletes a volume only if another writable one remains.
            2 if self.all.iter().any(|other| !other.frozen && other.head != head) => {
                self.all.swap_remove(which);
            }
            _ => {}
        }
        self.settle();
    }

    fn settle(&mut self) {
        self.tree.retire_unused(&self.all.iter().map(|volume| volume.head).collect::<BTreeSet<_>>());
    }

    pub(super) fn trees_event(&self) -> Event<Payload> {
        Event::Trees(Arc::new([(VtreeId(9), Arc::new(self.tree.clone()))].into()))
    }

    fn snapshot(&mut self, of: usize) {
        let head = self.all[of].head;
        self.all[of].head = self.tree.add_layer(head).expect("the tree is not full");
        self.all.push(Volume { head, frozen: true });
    }

    pub(super) fn random_head(&self, random: &mut ChaCha8Rng) -> LayerId {
        let writable: Vec<_> = self.all.iter().filter(|volume| !volume.frozen).collect();
        writable.choose(random).expect("a writable volume remains").head
    }

    pub(super) fn views(&self) -> Vec<View> {
        self.all.iter().map(|volume| self.tree.view(volume.head)).collect()
    }
}

impl Pair {
    /// Takes the first snapshot. The first write above layer 0 blocks on the disk, so call this while the disk still
    /// completes IO at once.
    pub(super) fn first_snapshot(&mut self) {
        if let Some(volumes) = &mut self.volumes {
            volumes.snapshot(0);
            self.send_trees();
        }
    }

    pub(super) fn change_volumes(&mut self) {
        if let Some(volumes) = &mut self.volumes {
            volumes.change(&mut self.random);
            self.recall_writes();
            self.send_trees();
        }
    }

    /// Cancels unordered writes so that they never land in a snapshot (layer rule L6), as the real snapshot barrier
    /// does.
    fn recall_writes(&mut self) {
        let Some(volumes) = &self.volumes else { return };
        let is_closed = |layer| volumes.all.contains(&Volume { head: layer, frozen: true });
        for (stack, writes) in &self.history {
            let of = pg(stack.index.0);
            let late = writes.iter().filter(|write| !write.ordered && is_closed(write.layer));
            let primary = self.primary(of);
            self.replicas[primary].worker.pgs.extend(late.map(|write| (of, Event::Cancel { request: write.request })));
        }
    }

    /// Gives the tree to both replicas at once; `replication::testing::sim` tests replicas with different trees.
    fn send_trees(&mut self) {
        for replica in &mut self.replicas {
            let event = self.volumes.as_ref().map(Volumes::trees_event);
            replica.worker.pgs.extend(event.into_iter().flat_map(|event| [pg(0), pg(1)].map(|of| (of, event.clone()))));
        }
        (0..2).for_each(|at| _ = self.pump(at));
    }

    /// Moves a write to its ordered position in the history. Writes that need a reservation are not ordered in arrival
    /// order.
    pub(super) fn on_ordered(&mut self, stack: ChunkId, request: RequestId) {
        let writes = self.history.get_mut(&stack).expect("a chunk of the test");
        let Some(at) = writes.iter().rposition(|write| write.request == request) else { return };
        writes[at].ordered = true;
        let to = writes[..at].iter().rposition(|write| write.ordered).map_or(0, |last| last + 1);
        writes[to..=at].rotate_right(1);
    }

    /// Forces a merge in a run that had none by chance: writes a block before and after a snapshot, then deletes the
    /// snapshot. The merge is not durable on return, so the next power losses hit it.
    pub(super) async fn force_merge(&mut self) {
        let Some(volumes) = &mut self.volumes else { return };
        // The test's writes pick a random writable volume, so keep only one.
        let head = volumes.random_head(&mut self.random);
        volumes.all.retain(|volume| volume.frozen || volume.head == head);
        volumes.settle();
        self.write_first_block(1).await;
        let volumes = self.volumes.as_mut().expect("seen above");
        volumes.snapshot(volumes.all.iter().position(|volume| !volume.frozen).expect("one volume remains"));
        volumes.all.pop();
        volumes.settle();
        self.write_first_block(2).await;
        (0..2).for_each(|at| self.merge(at));
    }

    async fn write_first_block(&mut self, tag: u32) {
        self.send_trees();
        self.write(0, BlockRange::new(0, 1).expect("inside"), tag);
        self.run_until_idle().await;
    }

    /// Merges the layers of deleted snapshots in some chunk stacks of replica `at`.
    pub(super) fn merge(&mut self, at: usize) {
        let Some(volumes) = &self.volumes else { return };
        let Worker { store, pgs, .. } = &mut self.replicas[at].worker;
        let before = store.stats().pending_changes;
        let is_excluded = |of: PgId, stack| pgs.get(&of).is_some_and(|replica| !replica.core.may_merge(stack));
        store
            .merge_some(|_| Some(&volumes.tree), is_excluded, None, CHUNKS as usize)
            .expect("the store is not poisoned");
        self.merged += store.stats().pending_changes - before;
    }
}

impl Layers {
    pub(super) fn put(&mut self, write: &Write) {
        let layer = self.0.entry(write.layer).or_insert_with(|| vec![None; 256]);
        let first = usize::from(write.blocks.first());
        let count = usize::from(write.blocks.count());
        layer[first..first + count].fill(Some(write.tag));
    }

    pub(super) fn visible_tags(&self, view: &View, index: ChunkIndex) -> Vec<u32> {
        let mut tags = vec![0; 256];
        for (layer, blocks) in &self.0 {
            let end = usize::from(view.blocks(*layer, index));
            for (tag, written) in tags.iter_mut().zip(&blocks[..end]) {
                *tag = written.unwrap_or(*tag);
            }
        }
        tags
    }
}
