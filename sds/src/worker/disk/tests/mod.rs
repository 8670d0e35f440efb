//! Tests of deltas, scrubs and repairs of layered chunk stacks, on a real store.

mod collisions;

use std::sync::Arc;

use pflex_proto::{
    ids::{ChunkId, Epoch, LayerId, PgId, Sequence, Version},
    layer_tree::Tree,
    sizes_and_chunk_to_pg::BLOCK_SIZE,
};
use tokio::sync::mpsc;

use super::reader::ReadCompletion;
use crate::{
    checksummed_payload::Payload,
    device::MemoryDevice,
    replication::{
        BlockRun, ChunkDelta, ClientKey, Digests, Effect, EffectTicket, Event, Extent, LayerBlock, LayerSelection,
        LiveLayer, OrderedWrite, Round, RunContent, WriteKind,
    },
    store::{BlockRange, Geometry, LayerRun, Run},
    worker::{event_loop::Worker, testing},
};

const PG: PgId = PgId { pool: pflex_proto::ids::PoolId(1), index: pflex_proto::ids::PgIndex(0) };

/// A test replica with a real store but no event loop.
struct TestReplica {
    worker: Worker,
    device: Arc<MemoryDevice>,
    fetched: mpsc::UnboundedReceiver<ReadCompletion>,
    ticket: u64,
}

fn stack() -> ChunkId {
    ChunkId::default()
}

const fn version(sequence: u64) -> Version {
    Version { epoch: Epoch(1), sequence: Sequence(sequence) }
}

impl TestReplica {
    fn new() -> Self {
        let (device, meta) = testing::disk();
        let (config, _reports) = testing::config(device.clone(), &meta);
        let (_commands, commands) = mpsc::channel(1);
        let mut worker = Worker::new(config, Arc::default(), commands);
        let (sender, fetched) = mpsc::unbounded_channel();
        worker.read_completions = sender;
        worker.pgs.get_or_create(worker.links.connected(), PG);
        Self { worker, device, fetched, ticket: 0 }
    }

    fn next_ticket(&mut self) -> EffectTicket {
        self.ticket += 1;
        EffectTicket(self.ticket)
    }

    /// Executes a store change on the test replica and waits until all changes are durable.
    async fn change(&mut self, effect: impl FnOnce(EffectTicket) -> Effect<Payload>) {
        let ticket = self.next_ticket();
        self.worker.execute(PG, effect(ticket));
        assert!(!self.worker.pgs[&PG].failed, "the store accepts the change");
        while self.worker.store.stats().pending_changes > 0 {
            let durable = self.worker.store.durable().await;
            self.worker.on_durable(durable);
        }
        self.worker.pgs.events_mut().clear();
    }

    /// Fills one block of a snapshot layer on the test replica with a byte, or zeroes it.
    async fn write(&mut self, layer: LayerId, block: u16, fill: Option<u8>) {
        let kind = fill.map_or(WriteKind::Zeroes, |fill| WriteKind::Data(bytes(fill)));
        self.write_extent(layer, Extent::block(block), kind).await;
    }

    async fn write_extent(&mut self, layer: LayerId, extent: Extent, kind: WriteKind<Payload>) {
        let write = OrderedWrite {
            version: version(self.ticket + 1),
            chunk: stack(),
            layer,
            extent,
            kind,
            reservation: None,
            client: ClientKey { sdc: Default::default(), volume: Default::default() },
            operation: Default::default(),
            low_water: Default::default(),
            trace: None,
        };
        self.change(|ticket| Effect::Apply { ticket, write, view: None, watermark: Sequence(0) }).await;
    }

    /// Executes a store read on the test replica and returns the resulting event for the PG's state machine.
    async fn execute(&mut self, effect: Effect<Payload>) -> Event<Payload> {
        self.worker.pgs.events_mut().clear();
        self.worker.execute(PG, effect);
        while self.worker.pgs.events().is_empty() {
            let fetched = self.fetched.recv().await.expect("the read completes");
            self.worker.disk_reader().on_completion(fetched);
        }
        self.worker.pgs.events_mut().pop_front().expect("just seen").1
    }

    async fn digests(&mut self, tree: Option<&Arc<Tree>>, from: LayerId) -> Digests {
        let layers = LayerSelection::starting_at(from);
        let found = self.execute(Effect::ReadDigests { round: Round(1), chunk: stack(), tree: tree.cloned(), layers });
        let Event::DigestsRead { digests, .. } = found.await else { panic!("expected `DigestsRead`") };
        Digests { layers: LayerSelection { from, ..digests.layers }, ..digests }
    }

    /// Returns the delta for the first page of `theirs`, and where the next page begins.
    async fn delta(&mut self, theirs: Digests) -> (ChunkDelta<Payload>, Option<LayerId>) {
        let found = self.execute(Effect::ReadDelta { round: Round(1), chunk: stack(), theirs }).await;
        let Event::DeltaRead { delta: Some(delta), next, .. } = found else { panic!("{found:?}") };
        (delta, next)
    }

    /// Returns the delta that makes `other` equal to this replica, whose stack fits into one page.
    async fn delta_for(&mut self, other: &mut Self, tree: &Arc<Tree>) -> ChunkDelta<Payload> {
        let (delta, next) = self.delta(other.digests(Some(tree), LayerId(0)).await).await;
        assert_eq!(next, None);
        delta
    }

    async fn fix(&mut self, delta: ChunkDelta<Payload>) {
        let chunk = stack();
        let operations = Vec::new();
        self.change(|ticket| Effect::FixChunk { ticket, chunk, delta, operations }).await;
    }

    async fn merge(&mut self, tree: &Tree) {
        self.worker.store.merge_some(|_| Some(tree), |_, _| false, None, 100).unwrap();
        self.change(|ticket| Effect::ClearFailure { ticket }).await;
    }

    /// Returns the first byte of each of blocks 0 to 3, as read by a volume whose writable layer is `head`.
    async fn first_bytes(&mut self, tree: &Tree, head: LayerId) -> [u8; 4] {
        let range = BlockRange::new(0, 4).unwrap();
        let read = self.worker.store.read_through(&tree.view(head), stack(), range).await.unwrap();
        std::array::from_fn(|block| read.data[block * BLOCK_SIZE as usize])
    }
}

fn bytes(fill: u8) -> Payload {
    Payload::computed(vec![fill; BLOCK_SIZE as usize].into())
}

/// Returns the tree with a snapshot, the tree after its deletion, and the layers of the snapshot and the head.
fn trees() -> (Arc<Tree>, Arc<Tree>, [LayerId; 2]) {
    let mut tree = Tree::new();
    let snapshot = tree.add_layer(LayerId(0)).unwrap();
    let head = tree.add_layer(snapshot).unwrap();
    let with = Arc::new(tree.clone());
    tree.retire_unused(&[LayerId(0), head].into());
    (with, Arc::new(tree), [snapshot, head])
}

async fn local(test: impl Future<Output = ()>) {
    tokio::task::LocalSet::new().run_until(test).await;
}

/// A resyncing replica receives its delta in parts, in any order.
#[tokio::test]
async fn zeros_that_arrive_before_lower_layer_data_still_hide_it() {
    local(async {
        let (tree, _, [snapshot, head]) = trees();
        let of = |layer, content| BlockRun { layer, first_block: 1, blocks: 1, content };
        let part = |run| ChunkDelta { version: None, tree: Some(Arc::clone(&tree)), runs: vec![run], more: true };
        for (noted, seen) in [(true, 0), (false, 7)] {
            let mut replica = TestReplica::new();
            replica.change(|ticket| Effect::MarkUnsynced { ticket, chunk: stack() }).await;
            // Nothing is below the zeros yet. An ordinary zero write would record no marker, and the trimmed data would
            // reappear.
            let zeros = part(of(head, if noted { RunContent::Zeros } else { RunContent::Absent }));
            replica.change(|ticket| Effect::WriteBlocks { ticket, chunk: stack(), delta: zeros }).await;
            let below = part(of(snapshot, RunContent::Data(bytes(7))));
            replica.change(|ticket| Effect::WriteBlocks { ticket, chunk: stack(), delta: below }).await;
            let version = Some(version(9));
            replica.change(|ticket| Effect::SetVersion { ticket, chunk: stack(), version }).await;
            assert_eq!(
                (replica.first_bytes(&tree, snapshot).await[1], replica.first_bytes(&tree, head).await[1]),
                (7, seen)
            );
        }
    })
    .await;
}

/// Only one of two replicas has merged snapshot layers. Whichever tree they are compared by, they end up equal.
#[tokio::test]
async fn a_delta_is_applied_by_the_tree_that_it_was_made_with() {
    local(async {
        let (with, without, [snapshot, head]) = trees();
        let mut replicas = [TestReplica::new(), TestReplica::new()];
        for replica in &mut replicas {
            replica.write(LayerId(0), 0, Some(1)).await;
            replica.write(snapshot, 1, Some(2)).await;
            replica.write(head, 2, Some(3)).await;
        }
        let [primary, other] = &mut replicas;
        other.merge(&without).await;
        assert_eq!(other.worker.store.layers_of(stack()).unwrap(), [LayerId(0), head]);
        let delta = primary.delta_for(other, &without).await;
        assert_eq!(delta.runs, [], "no difference under the newer tree");
        // The differing blocks come from a former primary that still has the older snapshot layer tree.
        let delta = primary.delta_for(other, &with).await;
        other.fix(delta).await;
        assert_eq!(other.first_bytes(&without, head).await, [1, 2, 3, 0]);
        // Undo, in the upper layer, a write that only `other` has. Under its own tree the lower layer would lose the
        // block too.
        other.write(head, 1, Some(9)).await;
        let delta = primary.delta_for(other, &with).await;
        let wrong = ChunkDelta { tree: Some(Arc::clone(&without)), ..delta.clone() };
        for (delta, seen) in [(delta, [1, 2, 3, 0]), (wrong, [1, 0, 3, 0])] {
            other.fix(delta).await;
            assert_eq!(other.first_bytes(&without, head).await, seen);
        }
    })
    .await;
}

/// The primary was force-promoted, and has missed all that followed its block.
#[tokio::test]
async fn a_zero_marker_that_hides_nothing_does_not_hide_what_a_delta_brings() {
    local(async {
        let (_, without, [snapshot, head]) = trees();
        let mut primary = TestReplica::new();
        let mut joiner = TestReplica::new();
        primary.write(LayerId(0), 1, Some(7)).await;
        joiner.write(snapshot, 1, Some(2)).await;
        joiner.write(head, 1, None).await;
        let delta = primary.delta_for(&mut joiner, &without).await;
        joiner.fix(delta).await;
        assert_eq!(joiner.first_bytes(&without, head).await, [0, 7, 0, 0]);
    })
    .await;
}

/// Shows why `Pg::may_merge` forbids merging layers between sending digests and receiving the delta.
#[tokio::test]
async fn a_stack_merged_between_its_digests_and_a_delta_loses_a_block() {
    local(async {
        for merges in [false, true] {
            let (with, without, [snapshot, head]) = trees();
            let mut replicas = [TestReplica::new(), TestReplica::new()];
            for replica in &mut replicas {
                replica.write(snapshot, 1, Some(2)).await;
            }
            let [primary, other] = &mut replicas;
            // The other replica has a write that the new primary lacks.
            other.write(head, 1, Some(9)).await;
            let delta = primary.delta_for(other, &with).await;
            if merges {
                other.merge(&without).await;
            }
            other.fix(delta).await;
            assert_eq!(other.first_bytes(&without, head).await[1] == 2, !merges);
        }
    })
    .await;
}

/// A block of one layer is corrupt on disk.
#[tokio::test]
async fn a_bad_block_is_reported_and_repaired_in_its_layer() {
    local(async {
        let (tree, _, [snapshot, head]) = trees();
        let mut replicas = [TestReplica::new(), TestReplica::new()];
        for replica in &mut replicas {
            // Large writes bypass the journal and go straight to the data area.
            for (fill, layer) in [(1, LayerId(0)), (2, snapshot), (3, head)] {
                let run = Run::data(BlockRange::new(0, 64).unwrap(), vec![fill; 64 * BLOCK_SIZE as usize].into());
                let changes = vec![LayerRun { layer, run, is_zero_marker: true }];
                let fix = crate::store::Fix {
                    pg: PG,
                    chunk: stack(),
                    version: Some(version(1)),
                    runs: vec![],
                    operations: vec![],
                };
                replica.worker.store.fix_stack(fix, changes).unwrap();
                replica.change(|ticket| Effect::ClearFailure { ticket }).await;
            }
        }
        let [replica, other] = &mut replicas;
        let round = Round(3);
        let chunk = stack();
        let verify = || Effect::Verify { round, chunk, tree: Some(Arc::clone(&tree)), from: LayerId(0) };
        let geometry = Geometry { units: 16, ..Geometry::for_size(1 << 30, 0).unwrap() };
        (0..16).for_each(|unit| replica.device.corrupt(geometry.unit_offset(unit) + 5 * u64::from(BLOCK_SIZE) + 17));
        let Event::Verified { verified, .. } = replica.execute(verify()).await else { panic!("expected `Verified`") };
        assert!(!verified.bad.is_empty(), "some layer has that position of a unit");
        let search = Effect::FindUnreadable { round, chunk, tree: Some(Arc::clone(&tree)), extent: Extent::CHUNK };
        let Event::UnreadableFound { blocks, .. } = replica.execute(search).await else { panic!("expected blocks") };
        assert_eq!(blocks, verified.bad, "a failed read finds the same blocks as a scrub");
        for LayerBlock { layer, block } in verified.bad {
            let of = LiveLayer { layer, tree: Some(Arc::clone(&tree)) };
            let extent = Extent::block(block);
            let found = other.execute(Effect::ReadBlocks { round, chunk, live_layer: of.clone(), extent }).await;
            let Event::BlocksRead { data: Some(data), version: Some(version), .. } = found else { panic!("{found:?}") };
            let wrong = bytes(9);
            let repair =
                |of, data| move |ticket| Effect::Repair { ticket, chunk, live_layer: of, version, extent, data };
            replica.change(repair(of.clone(), wrong)).await;
            replica.change(repair(of, data)).await;
        }
        let Event::Verified { verified, .. } = replica.execute(verify()).await else { panic!("expected `Verified`") };
        assert_eq!(verified.bad, []);
        assert_eq!(
            [replica.first_bytes(&tree, snapshot).await, replica.first_bytes(&tree, head).await],
            [[2; 4], [3; 4]]
        );
    })
    .await;
}

#[tokio::test]
async fn a_block_absent_from_a_layer_is_not_supplied_as_zeros() {
    local(async {
        let (tree, _, [snapshot, head]) = trees();
        let mut replica = TestReplica::new();
        replica.write(snapshot, 1, Some(2)).await;
        for (layer, has) in [(snapshot, true), (head, false)] {
            let of = LiveLayer { layer, tree: Some(Arc::clone(&tree)) };
            let found = replica
                .execute(Effect::ReadBlocks {
                    round: Round(1),
                    chunk: stack(),
                    live_layer: of,
                    extent: Extent::block(1),
                })
                .await;
            assert!(matches!(found, Event::BlocksRead { data, .. } if data.is_some() == has));
        }
    })
    .await;
}

/// A resync has left a hole where the other replica has written zeros, and that replica's disk has damaged the block.
#[tokio::test]
async fn a_hole_repairs_written_zeros_unless_the_layer_may_have_been_merged() {
    local(async {
        let (with, without, [snapshot, head]) = trees();
        let mut replica = TestReplica::new();
        replica.write(snapshot, 1, Some(2)).await;
        let zeros = Some(bytes(0).data);
        for (in_force, layer, expected) in
            [(&with, LayerId(0), zeros), (&without, LayerId(0), None), (&with, head, None)]
        {
            replica.worker.pgs.set_trees(Arc::new([(stack().vtree, Arc::clone(in_force))].into()));
            let of = LiveLayer { layer, tree: Some(Arc::clone(&with)) };
            let found = replica
                .execute(Effect::ReadBlocks {
                    round: Round(1),
                    chunk: stack(),
                    live_layer: of,
                    extent: Extent::block(1),
                })
                .await;
            let Event::BlocksRead { data, .. } = found else { panic!("{found:?}") };
            assert!(data.map(|payload| payload.data) == expected, "layer {layer:?}");
        }
    })
    .await;
}
