//! Model test of random trees against volumes kept as plain maps. Three replicas store blocks by layer, each merges by
//! a random past version of the tree, and every volume must read the same on all of them.
//!
//! `PFLEX_SEED` runs one seed. Planted bugs show that the checker fails when a rule is removed.

use std::collections::BTreeMap;

use rand::{RngExt, SeedableRng, seq::IndexedRandom};
use rand_chacha::ChaCha8Rng;

use super::*;
use crate::codec::Wire as _;

/// The blocks that the test writes, on both sides of a chunk boundary.
const BLOCKS: [u64; 8] = [0, 1, 7, 254, 255, 256, 257, 300];
const SIZES: [u64; 6] = [1, 7, 255, 256, 257, 512];
const CHUNKS: u64 = 2;

type Layers = BTreeMap<LayerId, BTreeMap<u16, u32>>;

#[derive(Clone)]
struct Volume {
    head: LayerId,
    frozen: bool,
    blocks: BTreeMap<u64, u32>,
}

struct World {
    random: ChaCha8Rng,
    trees: Vec<Tree>,
    volumes: Vec<Volume>,
    /// The layers of each replica, by chunk index. A block value of 0 is an explicit zero entry.
    replicas: [BTreeMap<u64, Layers>; 3],
    stamp: u32,
    planted: Planted,
}

/// The bug, if any, injected into snapshot layer merging to prove that the model test detects it.
#[derive(Clone, Copy, PartialEq)]
enum Planted {
    Nothing,
    NoShrinkBoundaries,
    /// Injected bug: a replica drops snapshot layers that are newer than its version of the tree.
    DropsNewerLayers,
}

const fn at(block: u64) -> ByteOffset {
    ByteOffset(block * BLOCK_SIZE as u64)
}

const fn locate_block(block: u64) -> (u64, u16) {
    (block / BLOCKS_PER_CHUNK as u64, (block % BLOCKS_PER_CHUNK as u64) as u16)
}

fn merge(layers: &mut Layers, merge: Merge) {
    let from = layers.remove(&merge.from).unwrap_or_default();
    let Some(into) = merge.into else { return };
    let into = layers.entry(into).or_default();
    for (block, stamp) in from.into_iter().filter(|(block, _)| *block < merge.end) {
        into.entry(block).or_insert(stamp);
    }
}

impl World {
    fn new(seed: u64, planted: Planted) -> Self {
        let volume = Volume { head: LayerId(0), frozen: false, blocks: BTreeMap::new() };
        let random = ChaCha8Rng::seed_from_u64(seed);
        let replicas = Default::default();
        let tree = if seed.is_multiple_of(2) { Tree::new() } else { crate::near_wrap::tree() };
        Self { random, trees: vec![tree], volumes: vec![volume], replicas, stamp: 0, planted }
    }

    fn change(&mut self, change: impl FnOnce(&mut Tree, &mut Vec<Volume>)) {
        let mut tree = self.trees.last().unwrap().clone();
        change(&mut tree, &mut self.volumes);
        let in_use: BTreeSet<_> = self.volumes.iter().map(|volume| volume.head).collect();
        tree.retire_unused(&in_use);
        check(&tree, &in_use);
        self.trees.push(tree);
    }

    fn random_step(&mut self) {
        let which = self.random.random_range(0..self.volumes.len());
        let volume = self.volumes[which].clone();
        match self.random.random_range(0..20) {
            0..9 if !volume.frozen => {
                let block = *BLOCKS.choose(&mut self.random).unwrap();
                self.stamp += 1;
                let stamp = if self.random.random_ratio(1, 4) { 0 } else { self.stamp };
                self.volumes[which].blocks.insert(block, stamp);
                let (chunk, block) = locate_block(block);
                for replica in &mut self.replicas {
                    replica.entry(chunk).or_default().entry(volume.head).or_default().insert(block, stamp);
                }
            }
            9..12 if !volume.frozen && self.volumes.len() < 12 => self.change(|tree, volumes| {
                volumes[which].head = tree.add_layer(volume.head).unwrap();
                volumes.push(Volume { frozen: true, ..volume });
            }),
            12..14 if volume.frozen && self.volumes.len() < 12 => self.change(|tree, volumes| {
                volumes.push(Volume { head: tree.add_layer(volume.head).unwrap(), frozen: false, ..volume });
            }),
            14..17 if self.volumes.len() > 1 => self.change(|_, volumes| drop(volumes.swap_remove(which))),
            17 if !volume.frozen => {
                let size = *SIZES.choose(&mut self.random).unwrap();
                self.change(|tree, volumes| {
                    let head = tree.add_layer(volume.head).unwrap();
                    tree.shrink(head, at(size)).unwrap();
                    volumes[which].head = head;
                    volumes[which].blocks.retain(|block, _| *block < size);
                });
            }
            _ => self.merge_somewhere(),
        }
    }

    /// Partly merges a random replica, using a random past version of the tree.
    fn merge_somewhere(&mut self) {
        let old = self.random.random_range(0..self.trees.len());
        let mut tree = self.trees[old].clone();
        if self.planted == Planted::NoShrinkBoundaries {
            tree.boundaries.clear();
        }
        let replica = self.random.random_range(0..self.replicas.len());
        for chunk in 0..CHUNKS {
            let Some(layers) = self.replicas[replica].get_mut(&chunk) else { continue };
            for _ in 0..self.random.random_range(0..6) {
                let present: Vec<_> = layers.keys().copied().collect();
                if self.planted == Planted::DropsNewerLayers {
                    layers.retain(|layer, _| tree.resolve(*layer) != LayerResolution::Newer);
                }
                let Some(step) = tree.next_merge(&present, ChunkIndex(chunk)) else { break };
                merge(layers, step);
            }
        }
    }

    fn compare(&self) -> Result<(), String> {
        let tree = self.trees.last().unwrap();
        for volume in &self.volumes {
            let view = tree.view(volume.head);
            for (replica, block) in self.replicas.iter().flat_map(|replica| BLOCKS.map(|block| (replica, block))) {
                let (chunk, inside) = locate_block(block);
                let mut layers = replica.get(&chunk).into_iter().flatten().rev();
                let found = layers.find_map(|(layer, blocks)| {
                    let sees = view.sees(*layer, at(block));
                    assert_eq!(sees, inside < view.blocks(*layer, ChunkIndex(chunk)));
                    blocks.get(&inside).filter(|_| sees)
                });
                let found = found.copied().unwrap_or(0);
                let wanted = volume.blocks.get(&block).copied().unwrap_or_default();
                if found != wanted {
                    return Err(format!("block {block} of head {} is {found}, not {wanted}: {tree:?}", volume.head));
                }
            }
        }
        Ok(())
    }
}

fn check(tree: &Tree, in_use: &BTreeSet<LayerId>) {
    assert!(tree.live.is_sorted_by(|a, b| a.layer < b.layer));
    assert!(
        tree.retired.is_sorted_by(|a, b| a.last < b.first) && tree.retired.iter().all(|gone| gone.first <= gone.last)
    );
    for node in &tree.live {
        assert!(node.below.is_none_or(|below| below < node.layer && tree.node(below).is_some()));
        let above = tree.live.iter().filter(|other| other.below == Some(node.layer)).count();
        assert!(in_use.contains(&node.layer) || above > 1, "layer {} should be retired", node.layer);
        assert!(tree.retired.iter().all(|gone| node.layer < gone.first || node.layer > gone.last));
    }
    assert!(tree.retired.iter().filter_map(|gone| gone.into).all(|into| tree.node(into).is_some()));
}

fn run(seed: u64, planted: Planted) -> Result<(), String> {
    let mut world = World::new(seed, planted);
    for _ in 0..80 {
        world.random_step();
        world.compare()?;
    }
    // A fully merged replica keeps only layers that resolve to live ones, whatever its merge history.
    let tree = world.trees.last().unwrap().clone();
    assert_eq!(Tree::from_bytes(&tree.to_bytes()), Ok(tree.clone()), "the tree round-trips");
    for replica in &mut world.replicas {
        for (chunk, layers) in replica {
            while let Some(step) = tree.next_merge(&layers.keys().copied().collect::<Vec<_>>(), ChunkIndex(*chunk)) {
                merge(layers, step);
            }
            let counted = layers.keys().map(|layer| tree.resolve(*layer)).collect::<Vec<_>>();
            assert!(counted.iter().all(|counts| matches!(counts, LayerResolution::Live(_))), "{counted:?}");
        }
    }
    world.compare()
}

#[test]
fn every_volume_shows_what_was_written_to_it_however_replicas_merge() {
    let one = crate::test_seed::seed_from_env();
    let seeds = one.map_or(0..250, |seed| seed..seed + 1);
    for seed in seeds {
        let result = std::panic::catch_unwind(|| run(seed, Planted::Nothing));
        assert!(matches!(result, Ok(Ok(()))), "PFLEX_SEED={seed} fails: {result:?}");
    }
    for planted in [Planted::NoShrinkBoundaries, Planted::DropsNewerLayers] {
        assert!((0..200).any(|seed| run(seed, planted).is_err()), "the planted bug was not detected");
    }
}

#[test]
fn two_views_agree_on_all_layers_below_their_lowest_difference() {
    for seed in 0..50 {
        let mut world = World::new(seed, Planted::Nothing);
        (0..80).for_each(|_| world.random_step());
        let tree = world.trees.last().unwrap();
        let layers: BTreeSet<_> = world.trees.iter().flat_map(|tree| &tree.live).map(|node| node.layer).collect();
        let views: Vec<_> = world.volumes.iter().map(|it| tree.view(it.head)).chain([View::default()]).collect();
        for (one, other) in views.iter().flat_map(|one| views.iter().map(move |other| (one, other))) {
            for last in 0..CHUNKS {
                let differs = |layer: &LayerId| {
                    (0..=last).map(ChunkIndex).any(|chunk| one.blocks(*layer, chunk) != other.blocks(*layer, chunk))
                };
                let exact = layers.iter().copied().find(differs);
                let found = one.lowest_difference(other, ChunkIndex(last));
                assert!(exact.is_none() || found.is_some() && found <= exact, "seed {seed}: {one:?}, {other:?}");
                assert!(one.boundaries != other.boundaries || found == exact, "seed {seed}: {one:?}, {other:?}");
            }
        }
    }
}

#[test]
fn deleted_clones_and_snapshots_leave_few_records() {
    let mut tree = Tree::new();
    let mut head = LayerId(0);
    for _ in 0..10_000 {
        let snapshot = head;
        head = tree.add_layer(snapshot).unwrap();
        let clone = tree.add_layer(snapshot).unwrap();
        assert_ne!(run_of(clone), run_of(head));
        tree.retire_unused(&[head, snapshot, clone].into());
        tree.retire_unused(&[head].into());
        assert_eq!(tree.live.len(), 1);
        assert_eq!(tree.resolve(snapshot), LayerResolution::Live(head));
        assert_eq!(tree.resolve(clone), LayerResolution::Unreferenced);
    }
    assert!(tree.retired.len() < 10, "{} records", tree.retired.len());
    assert_eq!(tree.resolve(LayerId(0)), LayerResolution::Live(head));
}

#[test]
fn limits_refuse_and_change_nothing() {
    let mut tree = Tree::new();
    let mut head = LayerId(0);
    for _ in 1..MAX_CHAIN_LENGTH {
        head = tree.add_layer(head).unwrap();
    }
    let before = tree.clone();
    assert_eq!(tree.add_layer(head), Err(TreeError::ChainTooLong));
    assert_eq!(tree.add_layer(LayerId(9999)), Err(TreeError::NotLive { layer: LayerId(9999) }));
    tree.runs = MAX_RUNS;
    assert_eq!(tree.add_layer(LayerId(0)), Err(TreeError::NumbersExhausted));
    tree.runs = 1;
    assert_eq!(tree, before);
    (0..MAX_RECORDS as u64).for_each(|size| tree.shrink(head, at(size)).unwrap());
    assert_eq!(
        (tree.shrink(head, at(1)), tree.add_layer(LayerId(0))),
        (Err(TreeError::TooManyRecords), Err(TreeError::TooManyRecords))
    );
}

#[test]
fn layer_numbers_are_never_reused_after_a_restore() {
    let mut tree = Tree::new();
    let head = tree.add_layer(LayerId(0)).unwrap();
    tree.runs += 1000;
    tree.since = tree.runs;
    let next = tree.add_layer(head).unwrap();
    assert_eq!(next, LayerId(1001 * RUN_LENGTH));
    tree.retire_unused(&[next].into());
    assert_eq!(tree.resolve(LayerId(2)), LayerResolution::Newer, "a lost MDM may have allocated this number");
    assert_eq!(tree.add_layer(next), Ok(LayerId(1001 * RUN_LENGTH + 1)));
}
