//! Tests that replicas converge although all their blocks have one checksum (safety rule S42), also with a server of
//! protocol 7 on either side. Every message passes through its encoding.

use bytes::Bytes;
use pflex_proto::{codec::Reader, ids::Member};
use pflex_testing::blocks::{self_checksummed, with_checksum_of_zeros};

use super::*;
use crate::{
    replication::{BlockState, Body, Message},
    worker::{
        context::page_limits::{PAGE_BLOCKS, PAGE_LAYERS},
        network::wire::{self, LastTrees, compat::OldPeer},
    },
};

const ROUND: Round = Round(1);

/// Changes a joiner's digests on their way to the primary.
type SeenAs = fn(&mut Digests);

impl TestReplica {
    /// Writes whole blocks from the start of a layer.
    async fn write_blocks(&mut self, layer: LayerId, blocks: impl IntoIterator<Item = Vec<u8>>) {
        let data: Vec<u8> = blocks.into_iter().flatten().collect();
        let extent = Extent { offset: 0, length: data.len() as u32 };
        self.write_extent(layer, extent, WriteKind::Data(Payload::computed(data.into()))).await;
    }

    async fn content(&mut self, tree: Option<&Arc<Tree>>) -> Vec<Bytes> {
        let tree = tree.cloned().unwrap_or_default();
        let mut all = Vec::new();
        for node in &tree.live {
            all.push(
                self.worker.store.read_through(&tree.view(node.layer), stack(), BlockRange::WHOLE).await.unwrap().data,
            );
        }
        all
    }

    /// Copies the stack to `joiner`, whose digests `seen_as` changes. Returns the data blocks and the parts sent.
    async fn resync(&mut self, joiner: &mut Self, tree: Option<&Arc<Tree>>, seen_as: SeenAs) -> (u32, usize) {
        joiner.change(|ticket| Effect::MarkUnsynced { ticket, chunk: stack() }).await;
        let mut sent = (0, 0);
        let mut next = Some(LayerId(0));
        while let Some(from) = next {
            let digests = joiner.digests(tree, from).await;
            let reply = over_the_wire(Body::Digests { round: ROUND, chunk: stack(), digests });
            let Body::Digests { mut digests, .. } = reply else { panic!("{reply:?}") };
            seen_as(&mut digests);
            let delta;
            (delta, next) = self.delta(digests).await;
            let part = over_the_wire(Body::SyncChunk { round: ROUND, chunk: stack(), delta });
            let Body::SyncChunk { delta, .. } = part else { panic!("{part:?}") };
            sent.0 += delta
                .runs
                .iter()
                .filter(|run| run.content.data().is_some())
                .map(|run| u32::from(run.blocks))
                .sum::<u32>();
            sent.1 += 1;
            joiner.change(|ticket| Effect::WriteBlocks { ticket, chunk: stack(), delta }).await;
        }
        assert!(self.content(tree).await == joiner.content(tree).await, "the replicas differ");
        sent
    }
}

fn message(body: Body<Payload>) -> Message<Payload> {
    let member = Member { device: Default::default(), sds: Default::default(), incarnation: Default::default() };
    Message { from: member, to: member, pg: PG, epoch: Epoch(1), body }
}

fn over_the_wire(body: Body<Payload>) -> Body<Payload> {
    let mut bytes = Vec::new();
    let payload = wire::encode(&message(body), &mut LastTrees::default(), &mut bytes);
    assert!(
        bytes.len() <= pflex_proto::frame::MAX_BODY as usize
            && payload.len() <= pflex_proto::frame::MAX_PAYLOAD as usize
    );
    wire::decode(&bytes, payload, &mut LastTrees::default()).unwrap().body
}

#[tokio::test]
async fn exactly_the_blocks_with_other_bytes_are_sent() {
    local(async {
        let (layered, _, [snapshot, head]) = trees();
        let as_protocol_7 = |digests: &mut Digests| {
            let data = digests.blocks.values_mut().filter(|state| matches!(state, BlockState::Data(_)));
            data.for_each(|state| *state = BlockState::Unknown);
        };
        let peers: [(SeenAs, u32); 2] = [(|_| {}, 3), (as_protocol_7, 255)];
        for (tree, layers) in [(None, &[LayerId(0)][..]), (Some(&layered), &[LayerId(0), snapshot, head])] {
            for (seen_as, expected) in peers {
                let mut primary = TestReplica::new();
                let mut joiner = TestReplica::new();
                for layer in layers {
                    let old: Vec<_> = (0..255).map(self_checksummed).chain([with_checksum_of_zeros(1)]).collect();
                    let mut new = old.clone();
                    new[..3].clone_from_slice(&[old[1].clone(), old[0].clone(), with_checksum_of_zeros(2)]);
                    joiner.write_blocks(*layer, old).await;
                    joiner.write(*layer, 2, None).await;
                    primary.write_blocks(*layer, new).await;
                    primary.write(*layer, 255, None).await;
                }
                let sent = primary.resync(&mut joiner, tree, seen_as).await;
                assert_eq!(sent, (expected * layers.len() as u32, layers.len()));
            }
        }
    })
    .await;
}

/// Each clone has trimmed a chunk of which the image has every second block, so each block of it is a run.
#[tokio::test]
async fn the_trims_of_300_clones_fit_into_their_messages() {
    local(async {
        let mut tree = Tree::new();
        let clones: Vec<_> = (0..300).map(|_| tree.add_layer(LayerId(0)).unwrap()).collect();
        let tree = Arc::new(tree);
        let mut primary = TestReplica::new();
        for block in (0..256).step_by(2) {
            primary.write(LayerId(0), block, Some(1)).await;
        }
        let mut theirs = Digests::empty(Some(tree));
        for layer in clones {
            primary.write_extent(layer, Extent::CHUNK, WriteKind::Zeroes).await;
            theirs.blocks.extend((0..256).map(|block| (LayerBlock { layer, block }, BlockState::Unknown)));
        }
        let mut runs = 0;
        loop {
            let (delta, next) = primary.delta(theirs.clone()).await;
            runs += delta.runs.len();
            over_the_wire(Body::SyncChunk { round: ROUND, chunk: stack(), delta });
            let Some(next) = next else { break };
            theirs.layers.from = next;
        }
        assert_eq!(runs, 128 + 300 * 256);
    })
    .await;
}

/// Zero markers need no read, so only the number of layers ends these pages.
#[tokio::test]
async fn full_pages_of_digests_pass_the_decoder_and_the_last_one_is_not_lost() {
    local(async {
        let mut tree = pflex_proto::near_wrap::tree();
        let clones: Vec<_> = (0..2 * PAGE_LAYERS + 1).map(|_| tree.add_layer(LayerId(0)).unwrap()).collect();
        let tree = Arc::new(tree);
        let mut primary = TestReplica::new();
        let mut joiner = TestReplica::new();
        for replica in [&mut primary, &mut joiner] {
            replica.write_blocks(LayerId(0), (0..256).map(self_checksummed)).await;
            for layer in &clones {
                replica.write_extent(*layer, Extent::CHUNK, WriteKind::Zeroes).await;
            }
        }
        primary.write_blocks(clones[2 * PAGE_LAYERS], [self_checksummed(1)]).await;
        assert_eq!(joiner.digests(Some(&tree), clones[0]).await.blocks.len(), PAGE_BLOCKS);
        assert_eq!(primary.resync(&mut joiner, Some(&tree), |_| {}).await, (1, 3));
    })
    .await;
}

/// The link of a joiner to a primary of protocol 7.
#[derive(Default)]
struct OldLink(OldPeer);

impl OldLink {
    /// Returns whether the joiner's core gets this part, rather than a request for checksums.
    fn accepts(&mut self, delta: ChunkDelta<Payload>) -> bool {
        let mut message = message(Body::SyncChunk { round: ROUND, chunk: stack(), delta });
        self.0.on_message(&mut message);
        matches!(message.body, Body::SyncChunk { .. })
    }

    /// Returns the body of the joiner's reply to a request for checksums.
    fn checksums(&mut self, joiner: &TestReplica, tree: Option<&Arc<Tree>>) -> Vec<u8> {
        let digests = Digests { layers: LayerSelection::only([]), ..Digests::empty(tree.cloned()) };
        let reply = message(Body::Digests { round: ROUND, chunk: stack(), digests });
        let mut bytes = Vec::new();
        self.0.encode(&joiner.worker.store, &reply, &mut LastTrees::default(), &mut bytes);
        bytes
    }

    /// Returns the blocks whose checksums the primary would compare with its own.
    fn comparable(&mut self, joiner: &TestReplica, tree: &Arc<Tree>) -> Vec<u16> {
        let reply = wire::decode(&self.checksums(joiner, Some(tree)), Bytes::new(), &mut LastTrees::default());
        let Body::Digests { digests, .. } = reply.unwrap().body else { panic!("expected `Digests`") };
        digests.blocks.iter().filter(|(_, state)| **state == BlockState::Unknown).map(|(at, _)| at.block).collect()
    }
}

fn part(tree: Option<&Arc<Tree>>, layer: LayerId, sequence: u64, blocks: u16, more: bool) -> ChunkDelta<Payload> {
    let data: Vec<u8> = (0..blocks.into()).flat_map(self_checksummed).collect();
    let run = BlockRun { layer, first_block: 0, blocks, content: RunContent::Data(Payload::computed(data.into())) };
    ChunkDelta { version: Some(version(sequence)), tree: tree.cloned(), runs: vec![run], more }
}

#[tokio::test]
async fn an_old_primary_must_send_every_block_of_a_chunk() {
    local(async {
        let mut joiner = TestReplica::new();
        joiner.write_blocks(LayerId(0), (0..8).map(self_checksummed)).await;
        let mut link = OldLink::default();
        let reply = link.checksums(&joiner, None);
        let sums: Vec<u32> = Reader::new(&reply[reply.len() - 4 * 257..]).list(256).unwrap();
        let real = [self_checksummed(0), vec![0; 4096]].map(|block| crc32c::crc32c(&block));
        assert!(sums.len() == 256 && sums.iter().filter(|sum| real.contains(sum)).count() < 8);
        assert!(!link.accepts(part(None, LayerId(0), 1, 255, false)), "a random checksum has matched");
        assert!(link.accepts(part(None, LayerId(0), 1, 256, false)));
    })
    .await;
}

#[tokio::test]
async fn an_old_primary_may_skip_only_what_it_has_sent_of_the_same_version() {
    local(async {
        let (tree, _, [_, head]) = trees();
        let mut joiner = TestReplica::new();
        joiner.write_blocks(head, (0..4).map(self_checksummed)).await;
        let mut link = OldLink::default();
        for (last_version, is_complete) in [(2, false), (1, true)] {
            assert!(link.comparable(&joiner, &tree).is_empty());
            assert!(link.accepts(part(Some(&tree), head, 1, 2, true)));
            assert_eq!(link.comparable(&joiner, &tree), [0, 1]);
            assert_eq!(link.accepts(part(Some(&tree), head, last_version, 1, false)), is_complete);
        }
    })
    .await;
}
