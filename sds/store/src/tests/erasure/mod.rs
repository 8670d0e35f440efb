//! Coded blocks and shards: a crash simulation, the ordinary cases by name, and the stored formats.

mod base_layer;
mod coded_blocks;
mod formats;
mod limits;
mod shards;
mod simulation;

use std::{collections::BTreeMap, sync::mpsc};

use pflex_erasure::{BlockBitmap, BlockSize, Scheme, Shard, ShardPosition, StripeHeader, StripeId, shard_digest};
use pflex_proto::layer_tree::{Tree, View};

use super::{
    checkpoint,
    damaged_rows::places_of_stack,
    snapshot_crash_simulation::{assert_no_leak, of_layer},
    tagged::tags,
    tagged_run as run, *,
};

const POSITION: ShardPosition = ShardPosition::new(1);

/// A block's test pattern, and the counter of its stripe if it is coded.
type Located = (u32, Option<u64>);

const fn stripe_id(counter: u64) -> StripeId {
    StripeId { epoch: 1, counter }
}

fn block_data(tag: u32) -> Vec<u8> {
    tagged::data(tag, 1)
}

/// Returns the header of a 2+1 stripe whose shards all have this digest.
fn header(counter: u64, blocks: BlockBitmap, digest: u32) -> Arc<StripeHeader> {
    let scheme = Scheme::new(2, 1).unwrap();
    Arc::new(StripeHeader::new(stripe_id(counter), scheme, BlockSize::STANDARD, blocks, &[digest; 3]).unwrap())
}

/// Returns a shard whose blocks have the pattern `tag`, and its header.
fn shard(counter: u64, width: u16, tag: u32) -> (Arc<StripeHeader>, Shard) {
    let Run { data, checksums, .. } = run(0, width, tag);
    let header = header(counter, (0..2 * width).map(|block| block as u8).collect(), shard_digest(&checksums));
    (header, Shard { position: POSITION, data: data.unwrap(), checksums })
}

/// Stands in for the holders: has the pattern of each block of each stripe, by the stripe's counter.
#[derive(Clone, Default)]
struct Holders(Vec<BTreeMap<u8, u32>>);

impl Holders {
    /// Makes a stripe, and returns all its blocks.
    fn code(&mut self, blocks: impl IntoIterator<Item = (u8, u32)>) -> CodedBlocks {
        self.0.push(blocks.into_iter().collect());
        self.blocks(self.0.len() as u64 - 1, |_| true)
    }

    fn blocks(&self, counter: u64, is_wanted: impl Fn(u8) -> bool) -> CodedBlocks {
        let all = &self.0[counter as usize];
        let blocks: BlockBitmap = all.keys().copied().filter(|block| is_wanted(*block)).collect();
        let checksums = blocks.iter().map(|block| ChecksumKind::Crc32c.of(&block_data(all[&block]))).collect();
        CodedBlocks { header: header(counter, all.keys().copied().collect(), 0), blocks, checksums }
    }

    fn fetch(&self, coded: &CodedBlocks) -> Bytes {
        let all = &self.0[coded.header.id().counter as usize];
        coded.blocks.iter().map(|block| block_data(all[&block])).collect::<Vec<_>>().concat().into()
    }

    /// Finishes a read as a primary does. The result arrives when the device has done its part.
    fn finish(&self, read: LocatedRead, range: BlockRange) -> mpsc::Receiver<Result<Vec<Located>, ReadError>> {
        let (sender, receiver) = mpsc::channel();
        let mut stripes = vec![None; range.count().into()];
        let coded = match &read {
            LocatedRead::Local(_) => &[][..],
            LocatedRead::Coded(read) => read.coded(),
        };
        for coded in coded {
            let positions = coded.blocks.iter().map(|block| usize::from(u16::from(block) - range.first()));
            positions.for_each(|at| stripes[at] = Some(coded.header.id().counter));
        }
        let fetched: Vec<_> = coded.iter().map(|coded| self.fetch(coded)).collect();
        let send = move |result: Result<ReadData, ReadError>| {
            drop(sender.send(result.map(|read| tags(&read.data).into_iter().zip(stripes).collect::<Vec<_>>())));
        };
        match read {
            LocatedRead::Local(read) => read.when_done(send),
            LocatedRead::Coded(read) => read.when_done(move |local| send(local.and_then(|it| it.complete(&fetched)))),
        }
        receiver
    }

    /// Only for devices that complete IO at once.
    fn read(&self, store: &mut Store, view: &View, stack: ChunkId, range: BlockRange) -> Vec<Located> {
        self.finish(store.read_located(Some(view), stack, range), range).try_recv().unwrap().unwrap()
    }
}

fn seal(chunk: ChunkId, sequence: u64, coded: CodedBlocks) -> CodedWrite {
    let OrderedWrite { pg, version, watermark, volatility, lane, .. } = write(pg(0), chunk, sequence, run(0, 1, 0));
    CodedWrite { pg, chunk, version, coded, origin: None, watermark, volatility, lane }
}

fn put(store: &mut Store, pg: PgId, chunk: ChunkId, counter: u64, width: u16) -> Result<Ticket, ApplyError> {
    let (header, shard) = shard(counter, width, counter as u32 + 1);
    store.put_shard(pg, chunk, header, shard, 0)
}

/// Returns the chunk index and the stripe counter of each listed shard.
fn listed(store: &Store, pg: PgId) -> Vec<(u64, u64)> {
    let page = store.list_shards(pg, .., usize::MAX).unwrap();
    let mut all: Vec<_> = page.shards.iter().map(|shard| (shard.chunk.index.0, shard.header.id().counter)).collect();
    all.sort_unstable();
    all
}

/// Returns another chunk that shares the shard stack of chunk 0.
fn neighbour() -> ChunkId {
    (1..SHARD_WINDOW_CHUNKS).map(chunk).find(|other| shard_stack_of(*other) == shard_stack_of(chunk(0))).unwrap()
}

fn open(device: &Arc<MemoryDevice>) -> Store {
    Store::open(device.clone(), MemoryMeta::new(), CONFIG).unwrap().0
}

fn new_store(units: u32) -> (Arc<MemoryDevice>, Store) {
    let device = formatted_self_contained(units).0;
    let store = open(&device);
    (device, store)
}

/// Opens a copy of the device as a power loss leaves it.
fn after_power_loss(device: &MemoryDevice) -> Store {
    open(&device.after_power_loss(|_| [false; crate::device::SECTORS]))
}

/// Makes all changes durable and checkpoints them, and waits until freed space is reusable.
fn flush(store: &mut Store) {
    while store.stats().pending_changes > 0 {
        poll_durable(store).unwrap();
    }
    checkpoint(store);
    poll_durable(store).unwrap();
}

fn assert_is_empty(store: &Store) {
    let stats = store.stats();
    assert_eq!((stats.chunks, stats.units_available, stats.blocks_packed), (0, stats.units_total, 0));
    assert_eq!(store.chunks.index.stripe_bytes(), 0);
}
