//! Fills a stopped server's device with synthetic chunks, for `scripts/bench/bench-store.sh`. Never run it on a device
//! whose data matters.
//!
//! Writes go through the real store and database, so rows, versions and layers are what a server would have written.
//! Their data is zeros and never reaches the device: the checksums match the holes of the sparse file. The device must
//! hold the only copy of its pool.
//!
//! This is a binary and not an example, because an example would rebuild every crate with its `testing` feature.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{Arc, Mutex},
};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use pflex_proto::{
    ids::{
        ChunkId, ChunkIndex, LayerId, OperationId, PgId, PgIndex, SdcId, Sequence, Version, VolatilityId, VolumeId,
        VtreeId,
    },
    sizes_and_chunk_to_pg::{BLOCKS_PER_CHUNK, CHUNK_SIZE, pg_of},
};
use pflex_sds::{
    device::{self, Completion, Device, Done, FileConfig, FileDevice, Op, OpKind},
    store::{
        Batch, BlockRange, Client, Lane, LocalDb, MetaStore, OpenReport, OrderedWrite, Origin, Run, Store, StoreConfig,
        Superblock, Table, inspect, zero_checksums,
    },
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

const USAGE: &str = "usage: store-fill DEVICE DATABASE COMMAND
  chunks TREE VOLUME CHUNKS                  write the first CHUNKS chunks of a volume whole
  scatter TREE VOLUME CHUNKS LAYERS BLOCKS   write BLOCKS random blocks of each, in random layers from 1 to LAYERS
  forget-index                               delete the derived tables, so that the next open converts the store";
/// Writes submitted between two waits for durability.
const BATCH: u64 = 256;
/// An id that no client has, so that a real client's operations are not taken for retries.
const SDC: SdcId = SdcId(u32::MAX);

fn main() -> Result<()> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [device, database, command, numbers @ ..] = arguments.as_slice() else { bail!(USAGE) };
    let numbers = numbers.iter().map(|number| number.parse()).collect::<Result<Vec<u64>, _>>().context(USAGE)?;
    let files = FileConfig { sparse: true, ..FileConfig::default_layout(Path::new(device)) };
    let superblock = inspect(&files)?;
    let meta: Arc<dyn MetaStore> = LocalDb::open(Path::new(database), &[])?;
    tokio::runtime::Builder::new_current_thread().build()?.block_on(async {
        match (command.as_str(), numbers.as_slice()) {
            ("chunks", &[tree, volume, chunks]) => {
                let mut filler = Filler::open(&files, meta, &superblock, tree, volume).await?;
                for index in 0..chunks {
                    filler.write(index, LayerId(0), BlockRange::WHOLE).await?;
                }
                filler.close().await
            }
            ("scatter", &[tree, volume, chunks, layers @ 1..=u64::MAX, blocks]) => {
                let mut filler = Filler::open(&files, meta, &superblock, tree, volume).await?;
                filler.scatter(chunks, layers.try_into()?, blocks).await?;
                filler.close().await
            }
            ("forget-index", []) => forget_index(meta.as_ref(), &superblock),
            _ => bail!(USAGE),
        }
    })
}

/// Orders writes to one volume as the primaries of its PGs would.
struct Filler {
    store: Store,
    device: Arc<DroppingDevice>,
    tree: VtreeId,
    client: Client,
    /// The last version and the volatility id of each PG.
    pgs: BTreeMap<PgIndex, (PgId, Version, VolatilityId)>,
    zeros: Bytes,
    written: u64,
}

impl Filler {
    async fn open(
        files: &FileConfig,
        meta: Arc<dyn MetaStore>,
        superblock: &Superblock,
        tree: u64,
        volume: u64,
    ) -> Result<Self> {
        let config = StoreConfig::new(superblock.cluster, superblock.sds);
        // Real data that is still in the journal must reach the data area before writes are dropped.
        Store::open_files(files, Arc::clone(&meta), config)?.0.close().await?;
        let device = FileDevice::open(files)?;
        let device = Arc::new(DroppingDevice { device, last_group: Mutex::default() });
        let (store, OpenReport { configs, .. }) = Store::open(device.clone(), meta, config)?;
        let only_copy = configs.iter().all(|(_, config)| config.replicas.len() == 1);
        ensure!(only_copy && configs.len().is_power_of_two(), "the device does not hold the only copy of one pool");
        let pgs = configs.iter().map(|(pg, config)| {
            let sequence = store.report(*pg).map_or(Sequence(0), |report| report.highest.sequence);
            (pg.index, (*pg, Version { epoch: config.epoch, sequence }, config.volatility))
        });
        let pgs = pgs.collect();
        let client = Client { sdc: SDC, volume: VolumeId(volume) };
        Ok(Self {
            store,
            device,
            tree: VtreeId(tree),
            client,
            pgs,
            zeros: vec![0; CHUNK_SIZE as usize].into(),
            written: 0,
        })
    }

    async fn close(self) -> Result<()> {
        self.store.close().await?;
        let last_group = self.device.last_group.lock().expect("no holder panics").take();
        last_group.map(|write| device::run(&self.device.device, write)).transpose()?;
        Ok(())
    }

    /// Goes chunk by chunk, not layer by layer, so that each row is rewritten once.
    async fn scatter(&mut self, chunks: u64, layers: u32, blocks: u64) -> Result<()> {
        let mut random = StdRng::seed_from_u64(1);
        for index in 0..chunks {
            let mut chosen: Vec<_> = (0..blocks).map(|_| random.random_range(1..=layers)).collect();
            chosen.sort_unstable();
            for layer in chosen {
                let block = BlockRange::new(random.random_range(0..BLOCKS_PER_CHUNK as u16), 1);
                self.write(index, LayerId(layer), block.expect("inside a chunk")).await?;
            }
        }
        Ok(())
    }

    async fn write(&mut self, index: u64, layer: LayerId, blocks: BlockRange) -> Result<()> {
        let chunk = ChunkId { vtree: self.tree, layer, index: ChunkIndex(index) };
        let pg = pg_of(chunk.vtree, chunk.index, self.pgs.len() as u32);
        let (pg, version, volatility) = self.pgs.get_mut(&pg).context("the device lacks a PG of its pool")?;
        let watermark = version.sequence;
        version.sequence.0 += 1;
        let operation = OperationId(version.sequence.0);
        let data = Some(self.zeros.slice(..blocks.bytes()));
        let checksums = zero_checksums(blocks.count().into());
        self.store.apply(OrderedWrite {
            pg: *pg,
            chunk,
            version: *version,
            run: Run { blocks, data, checksums },
            origin: Origin { client: self.client, operation, low_water: operation },
            watermark,
            volatility: *volatility,
            lane: Lane::Client,
        })?;
        self.written += 1;
        while self.written.is_multiple_of(BATCH) && self.store.stats().pending_changes > 0 {
            self.store.durable().await?;
        }
        Ok(())
    }
}

/// A device that reports success for every write, and performs only those of superblocks and metadata. Closing the
/// store checkpoints everything, so the journal is not replayed.
struct DroppingDevice {
    device: FileDevice,
    /// The newest journal write. Without it, the next open would take the journal for rolled back.
    last_group: Mutex<Option<Op>>,
}

impl Device for DroppingDevice {
    fn capacity(&self) -> u64 {
        self.device.capacity()
    }

    fn data_file_offset(&self) -> Option<u64> {
        self.device.data_file_offset()
    }

    fn run_now(&self, op: Op) -> device::Outcome {
        self.device.run_now(op)
    }

    fn submit(&self, op: Op, done: Completion) {
        if op.kind() == OpKind::Read {
            return self.device.submit(op, done);
        }
        if op.kind() == OpKind::WriteDurable {
            *self.last_group.lock().expect("no holder panics") = Some(op);
        }
        done(Ok(Done::Ok));
    }
}

/// Leaves only the tables that release 0.3.0 writes.
fn forget_index(meta: &dyn MetaStore, superblock: &Superblock) -> Result<()> {
    let rows = meta.rows(superblock.uuid, Table::Index)?;
    let batch = Batch::of(rows.into_iter().map(|(key, _)| (Table::Index, key, None)).collect());
    ensure!(!batch.rows.is_empty(), "the device has no derived tables");
    let (sender, receiver) = std::sync::mpsc::channel();
    meta.commit(superblock.uuid, batch, Box::new(move |result| drop(sender.send(result))));
    Ok(receiver.recv()??)
}
