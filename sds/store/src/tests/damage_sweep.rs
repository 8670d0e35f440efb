//! Damages each block of a device in turn, in each way, and checks that this costs only what the block held.

use std::ops::Range;

use super::*;
use crate::device::{ALIGNMENT, AlignedBuffer, Op, SECTORS, read_blocking};

const BLOCK: u64 = ALIGNMENT as u64;
/// The tag of block 0 of each chunk. The last two are only in the journal.
const TAGS: [u32; 5] = [0x11, 0x12, 0x13, 0x14, 0x15];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Harm {
    Unreadable,
    Zeroed,
    Garbage,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Region {
    Superblock,
    /// Checkpointed, or never used.
    SpareJournal,
    LiveJournal,
    /// Where the next group would be.
    JournalEnd,
    /// The anchors and the unit table, which are stored twice.
    MetadataHeader,
    Metadata,
    /// Of the chunk with this index.
    Data(usize),
}

/// A registered device that lost power.
struct Sample {
    device: Arc<MemoryDevice>,
    geometry: Geometry,
    live: Range<u64>,
    config: StoreConfig,
}

impl Sample {
    fn new() -> Self {
        let (device, meta) = formatted_self_contained(16);
        let (mut store, _) = Store::open(device.clone(), meta, CONFIG).unwrap();
        store.mark_registered(DeviceId(12)).unwrap();
        futures::executor::block_on(store.split_pgs(PoolPgCount { pool: PoolId(1), pg_count: 1 }, 1, &[])).unwrap();
        for (index, tag) in (0..).zip(TAGS) {
            store.apply(write(pg(0), chunk(index), index + 1, run(0, 1, tag))).unwrap();
            settle(&mut store);
            if index == 2 {
                checkpoint(&mut store);
            }
        }
        let geometry = store.superblock().geometry;
        let live = geometry.journal_offset() + store.ring.tail.lsn..geometry.journal_offset() + store.ring.head.lsn;
        let config = StoreConfig { journal_groups: store.stats().durable_groups, ..CONFIG };
        Self { device: device.after_power_loss(|_| [true; SECTORS]), geometry, live, config }
    }

    /// Returns every block that was written, and some of the journal's others.
    fn blocks(&self) -> Vec<(u64, Region)> {
        let journal = self.geometry.journal_offset();
        let front = self.geometry.front_bytes();
        let region = |offset: u64| match offset {
            _ if offset == 0 || offset == front => Region::Superblock,
            _ if self.live.contains(&offset) => Region::LiveJournal,
            _ if offset == self.live.end => Region::JournalEnd,
            _ if offset < front => Region::SpareJournal,
            _ if offset < self.geometry.unit_offset(0) => Region::MetadataHeader,
            _ if offset >= self.geometry.unit_offset(self.geometry.units) => Region::Metadata,
            _ => {
                let tag = tags(&read_blocking(self.device.as_ref(), offset, ALIGNMENT).unwrap())[0];
                Region::Data(TAGS.iter().position(|it| *it == tag).unwrap())
            }
        };
        let unused = [self.live.end, self.live.end + BLOCK, (journal + front) / 2, front - BLOCK];
        self.device.find_pages(|_| true).into_iter().chain(unused).map(|offset| (offset, region(offset))).collect()
    }

    const fn as_it_is(&self) -> StoreConfig {
        StoreConfig { if_incomplete: IfIncomplete::AcceptStale, ..self.config }
    }

    fn with(&self, offset: u64, harm: Harm) -> Arc<MemoryDevice> {
        let device = self.device.after_power_loss(|_| [true; SECTORS]);
        match harm {
            Harm::Unreadable => device.spoil(offset),
            Harm::Zeroed => fill(&device, offset, 0),
            Harm::Garbage => {
                // The superblock's magic stays: without it, garbage means that the disk has another owner.
                let mut block = read_blocking(device.as_ref(), offset, ALIGNMENT).unwrap();
                block[if offset == 0 { 8 } else { 0 }..].fill(0xa5);
                device.run_now(Op::WriteDurable { offset, data: AlignedBuffer::padded(&block) }).unwrap();
            }
        }
        device
    }
}

fn fill(device: &MemoryDevice, offset: u64, byte: u8) {
    device.run_now(Op::WriteDurable { offset, data: AlignedBuffer::padded(&[byte; ALIGNMENT]) }).unwrap();
}

/// Returns the chunks that cannot be read, or `None` if the device is refused as lacking data.
fn unreadable_chunks(device: &Arc<MemoryDevice>, config: StoreConfig) -> Result<Option<Vec<usize>>, String> {
    let mut store = match Store::open(device.clone(), MemoryMeta::new(), config) {
        Ok((store, _)) => store,
        Err(OpenError::Incomplete { .. }) => return Ok(None),
        Err(error) => return Err(format!("the device is refused for good: {error}")),
    };
    let mut unreadable = Vec::new();
    for (index, tag) in TAGS.into_iter().enumerate() {
        match read_now(&mut store, chunk(index as u64), range(0, 1)) {
            Ok(read) if tags(&read.data) == [tag] => {}
            // A chunk that was given up is reported, so that a resync brings it back.
            Ok(_) if store.damaged_chunks(pg(0)).contains(&chunk(index as u64)) => unreadable.push(index),
            Ok(read) => return Err(format!("chunk {index} reads as {:?}", tags(&read.data))),
            Err(_) => unreadable.push(index),
        }
    }
    Ok(Some(unreadable))
}

#[test]
fn a_damaged_block_costs_only_what_it_held() {
    let sample = Sample::new();
    let mut wrong = Vec::new();
    let blocks = sample.blocks();
    let are_checkpointed = |chunks: Vec<usize>| chunks.iter().all(|index| *index < 3);
    assert_eq!(BTreeSet::from_iter(blocks.iter().map(|(_, region)| *region)).len(), 9, "{blocks:?}");
    for ((offset, region), harm) in
        blocks.iter().flat_map(|it| [Harm::Unreadable, Harm::Zeroed, Harm::Garbage].map(|harm| (*it, harm)))
    {
        let device = sample.with(offset, harm);
        let found = unreadable_chunks(&device, sample.config);
        let is_right = found.as_ref().is_ok_and(|found| match (region, harm) {
            (Region::LiveJournal, _) | (Region::JournalEnd, Harm::Unreadable) => found.is_none(),
            (Region::Superblock | Region::SpareJournal | Region::JournalEnd, _) => {
                *found == Some(Vec::new()) && read_blocking(device.as_ref(), offset, ALIGNMENT).is_ok()
            }
            (Region::MetadataHeader, _) => *found == Some(Vec::new()),
            // The error may pass, so rows that the index lacks too are given up only with permission.
            (Region::Metadata, Harm::Unreadable) if found.is_none() => {
                unreadable_chunks(&device, sample.as_it_is()).is_ok_and(|found| found.is_some_and(are_checkpointed))
            }
            (Region::Metadata, _) => found.clone().is_some_and(are_checkpointed),
            (Region::Data(index), _) => *found == Some(vec![index]),
        });
        wrong.extend((!is_right).then(|| format!("{harm:?} {region:?} at {offset}: {found:?}")));
    }
    assert_eq!(wrong, [""; 0]);
}

#[test]
fn an_operator_can_keep_or_reset_a_device_whose_journal_ends_at_a_bad_sector() {
    let sample = Sample::new();
    let device = sample.with(sample.live.end, Harm::Unreadable);
    assert_eq!(unreadable_chunks(&device, sample.as_it_is()), Ok(Some(Vec::new())));
    assert_eq!(unreadable_chunks(&device, sample.config), Ok(Some(Vec::new())), "the sector was rewritten");

    // The empty journal ends at the ring's first block.
    let device = sample.with(sample.live.start, Harm::Unreadable);
    device.spoil(sample.geometry.journal_offset());
    assert!(Store::open(device, MemoryMeta::new(), REINITIALIZING).unwrap().1.reinitialized);
}

#[test]
fn a_disk_without_its_first_block_is_refused_if_it_was_wiped_or_reused() {
    let sample = Sample::new();
    for (offset, byte) in [(0, 7), (16 * BLOCK, 7), (sample.geometry.journal_offset(), 0)] {
        let device = sample.with(0, Harm::Zeroed);
        fill(&device, offset, byte);
        let error = Store::open(device, MemoryMeta::new(), sample.config).map(drop).unwrap_err();
        assert!(matches!(error, OpenError::NotFormatted), "{offset}: {error}");
    }
    let device = sample.with(0, Harm::Unreadable);
    fill(&device, 16 * BLOCK, 7);
    assert!(matches!(Store::open(device, MemoryMeta::new(), sample.config), Err(OpenError::Device(_))));
}

#[test]
fn a_disk_that_fails_as_a_whole_is_refused() {
    let sample = Sample::new();
    let device = sample.with(sample.live.end + BLOCK, Harm::Unreadable);
    (1..=256).for_each(|nth| device.spoil(sample.geometry.front_bytes() - nth * BLOCK));
    let error = Store::open(device, MemoryMeta::new(), sample.config).map(drop).unwrap_err();
    assert!(matches!(error, OpenError::Device(_)), "{error}");
}
